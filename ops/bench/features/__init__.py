"""The part `features`: each documented feature through each interface."""
