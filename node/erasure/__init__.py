"""Implements `Node.erase`, which removes data from the memory and the disk of every member."""
