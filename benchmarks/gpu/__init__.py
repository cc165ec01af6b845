"""Does it work on GPUs? These are the parts of benchmarks/gpu_day.sh."""
