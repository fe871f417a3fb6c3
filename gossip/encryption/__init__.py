"""The channel: who reads, forges and repeats datagrams, and which secrets let members in."""
