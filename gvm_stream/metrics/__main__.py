"""Print the page docs/metrics.md: `python -m gvm_stream.metrics > docs/metrics.md`"""

import sys

from gvm_stream.metrics.docs import page

sys.stdout.write(page())
