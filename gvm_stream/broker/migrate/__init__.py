"""Replays the journals and snapshots that earlier versions have stored. Only stored data needs this code."""
