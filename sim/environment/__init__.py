"""The simulated machines and the network between them, in virtual time."""
