"""The congestion-controlled transport that carries all data between members."""
