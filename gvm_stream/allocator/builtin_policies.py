"""Imports the policies of this package, which registers them by their names."""

import gvm_stream.allocator.adaptive.rule
import gvm_stream.allocator.published.cochran
import gvm_stream.allocator.published.elimination
import gvm_stream.allocator.published.reinforce_ada
import gvm_stream.allocator.published.risk
import gvm_stream.allocator.published.selection
import gvm_stream.allocator.published.upfront  # noqa: F401
