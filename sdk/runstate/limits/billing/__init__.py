"""Reserve money and other resources for a call, and charge what it used."""
