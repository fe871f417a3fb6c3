"""The processes of one application on one machine."""
