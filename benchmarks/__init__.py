from gvm_stream.dependencies.unmatched import hide_unmatched

hide_unmatched()  # before anything imports transformers
