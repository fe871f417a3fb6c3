"""The offline checks of `coterie doctor`, and the display of `coterie top`."""
