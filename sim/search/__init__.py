"""Random plan generation, seed sweeps and shrinking of failing plans."""
