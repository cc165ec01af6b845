# `make docs` builds this site.
site_name: gvm-stream
site_dir: build/site
strict: true
use_directory_urls: false
hooks: [ops/docs_site.py]
extra_css: [site.css]
not_in_nav: /repository/

validation:
  omitted_files: warn
  unrecognized_links: warn
  anchors: warn

theme:
  name: material
  font: false # the site loads nothing from other hosts
  features: [content.code.copy, navigation.footer, navigation.sections, search.highlight, toc.follow]

plugins:
  - search:
      separator: '[\s\-.,:;=()\[\]"/]+' # so that `max_lag` finds `allocation.max_lag`

markdown_extensions:
  - pymdownx.highlight
  - pymdownx.superfences
  - toc:
      permalink: true

nav:
  - Manual:
      - start.md
      - training.md
      - trl.md
      - data.md
      - rewards.md
      - environments.md
      - allocation.md
      - scaling.md
      - operating.md
      - extending.md
      - architecture.md
      - results.md
  - Reference:
      - configuration.md
      - policies.md
      - losses.md
      - learner.md
      - api.md
      - metrics.md
      - report.md
      - compatibility.md
