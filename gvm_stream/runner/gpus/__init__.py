"""Plans a run on GPUs by calculation: who gets which, what fits, and how long a batch takes."""
