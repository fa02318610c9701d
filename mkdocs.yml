# SPDX-License-Identifier: MIT
# The site that `make docs` builds into build/site. Nothing is loaded from other hosts.
site_name: byzccl
site_description: A Byzantine-robust all-reduce for NCCL and PyTorch, which also names faulty devices
site_dir: build/site
use_directory_urls: false # opens from a folder; the search needs `python -m http.server -d build/site`

theme:
  name: material
  font: false
  features:
    - navigation.tabs
    - navigation.indexes
    - navigation.top
    - content.code.copy
    - search.suggest
    - toc.follow
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      primary: indigo
      toggle: { icon: material/weather-night, name: Dark }
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: indigo
      toggle: { icon: material/weather-sunny, name: Light }

extra_css: [style/tables.css]
exclude_docs: |
  CMakeLists.txt
  pictures/
  reference/*.py
  requirements.txt
  style/*.py

markdown_extensions:
  - attr_list
  - tables
  - toc:
      permalink: true
      toc_depth: 3
      # These anchors are those of GitHub, which keeps repeated hyphens.
      slugify: !!python/object/apply:pymdownx.slugs.slugify { kwds: { case: lower } }
  - pymdownx.highlight
  - pymdownx.superfences

# python_api.py is first, because cpp_api.py would show its links to sources as headers.
hooks:
  - docs/reference/python_api.py
  - docs/reference/cpp_api.py
  - docs/reference/messages.py
  - docs/style/quoted_code.py
  - docs/style/outside_pages.py

validation:
  nav: { omitted_files: warn, not_found: warn, absolute_links: warn }
  links: { not_found: warn, anchors: warn, absolute_links: warn, unrecognized_links: warn }

nav:
  - Home: index.md
  - Guides:
      - Get started:
          - guide/install.md
          - guide/concepts.md
          - status.md
      - Train:
          - guide/all_reduce.md
          - guide/training.md
          - guide/frameworks.md
          - guide/gpus.md
          - guide/cpp.md
      - Handle faults:
          - guide/bad_gradients.md
          - guide/bad_devices.md
          - guide/bad_links.md
          - guide/recovery.md
          - guide/operations.md
      - Other uses:
          - guide/backend.md
          - guide/flower.md
          - guide/lab.md
  - Reference:
      - reference/glossary.md
      - Interfaces:
          - reference/options.md
          - reference/python_api.md
          - reference/cpp_api.md
          - reference/command_line.md
          - reference/benchmark.md
          - reference/messages.md
          - reference/errors.md
      - Special cases:
          - reference/tuning.md
          - reference/verification.md
          - reference/probe.md
          - reference/run_log.md
      - Rules and attacks:
          - reference/catalogue.md
          - rules.md
          - reference/threat_model.md
          - reference/attacks.md
      - Results:
          - results/performance.md
          - results/accuracy.md
          - Method: benchmarks/README.md
          - GPU cost model: benchmarks/scaling/README.md
  - Internals, for contributors:
      - internals/architecture.md
      - Emulators: tests/emulators/README.md
