"""Operations on a whole store: backups, restores, erasure and the archive of counter parts."""
