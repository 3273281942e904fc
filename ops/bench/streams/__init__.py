"""The part `streams`: answers on their way from a provider to their readers."""
