"""Plans, which describe a simulation run as data, and the code that executes them."""
