"""The database and the questions. The data are ISO 3166, 4217 and 639, from Debian's iso-codes through pycountry."""

from __future__ import annotations

import random
import sqlite3
from contextlib import closing
from pathlib import Path

import pycountry

TABLES = {
    "country": [*pycountry.countries],
    "currency": [*pycountry.currencies],
    "language": [one for one in pycountry.languages if hasattr(one, "alpha_2")],
}
QUESTIONS = {
    "country": ("Which nation is {}?", "I travel to {}. Where is that?", "Who issues passports marked {}?"),
    "currency": ("Which money is {}?", "I pay in {}. What is that?", "What are prices marked {} in?"),
    "language": ("Which tongue is {}?", "I speak {}. What is that?", "What are books marked {} written in?"),
}
SPLITS = {"heldout": slice(20), "warm_up": slice(20, 52), "train": slice(52, 170)}
"""The entries of each table that a split asks about."""


def write_database(path: Path) -> None:
    with closing(sqlite3.connect(path)) as database, database:
        for table, entries in TABLES.items():
            database.execute(f"CREATE TABLE IF NOT EXISTS {table} (code PRIMARY KEY, name)")
            values = [(one.alpha_3.upper(), one.name) for one in entries]
            database.executemany(f"INSERT OR IGNORE INTO {table} VALUES (?, ?)", values)


def rows(split: str) -> list[dict[str, str]]:
    found = []
    for table, entries in TABLES.items():
        draw = random.Random(table)
        for one in draw.sample(entries, len(entries))[SPLITS[split]]:
            question = draw.choice(QUESTIONS[table]).format(code := one.alpha_3.upper())
            found.append({"question": question, "answer": one.name, "table": table, "code": code})
    return random.Random(0).sample(found, len(found))
