"""Write one JSON file for each dashboard: `python -m ops.dashboards [FOLDER]`"""

import sys
from pathlib import Path

from ops.dashboards.boards import BOARDS
from ops.dashboards.panels import to_json

folder = Path(sys.argv[1] if len(sys.argv) > 1 else "ops/grafana")
folder.mkdir(parents=True, exist_ok=True)
for name, board in BOARDS.items():
    (folder / f"{name}.json").write_text(to_json(board))
