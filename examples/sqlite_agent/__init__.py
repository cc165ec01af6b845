"""An agent of the OpenAI Agents SDK that looks up ISO codes in SQLite, and its training."""
