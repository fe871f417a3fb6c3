"""The verbs of the command `coterie`."""
