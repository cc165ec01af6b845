"""Statistical building blocks: posteriors, priors, confidence sequences, and models of gradient variance."""
