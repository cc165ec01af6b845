"""`gvm-stream simulate`: estimates what allocation policies would gain on recorded outcomes."""
