"""The adaptive rule on policies that stand still: recorded outcomes, frozen gradients and generated rewards."""
