"""Local groups: the processes of one application on one host, as set up by `Config.local`."""
