"""The allocator inside other trainers, one module for each: docs/extending.md."""
