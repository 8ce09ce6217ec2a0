"""What must hold in every run: Raft's safety, linearizability, the backup's promises, and progress."""
