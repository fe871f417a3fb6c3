"""The dot kernel, with the contexts, keys, values and encoding on which all data types build."""
