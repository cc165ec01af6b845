"""Third-party packages: installed versions, mismatched builds, and the private names that are used."""
