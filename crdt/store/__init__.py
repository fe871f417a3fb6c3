"""The store: all named values of one member, with their log, hashes and disk records."""
