"""The data types, each in a file that bears its name, and their base classes."""
