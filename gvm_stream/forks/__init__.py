"""The fork server: one process imports torch and transformers, and the processes of a run begin as copies of it.

Verifiers and learners with several ranks always start in a new interpreter. So do vLLM producers with their workers, an
allocator that starts before the server has finished its imports, and any process for which a fork is not known to be
safe, as after code that sets environment variables on import. Calls with agents, tools or environments share no server.
"""
