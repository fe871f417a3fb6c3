"""The daemon's integration with the operating system: signals, logging, sockets and systemd."""
