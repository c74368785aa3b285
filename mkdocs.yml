site_name: spikemesh
site_description: Train one model together over the internet, and merge checkpoints exactly.
site_dir: build/site
use_directory_urls: false
exclude_docs: |
  *.py
  *.c
  __pycache__/
hooks:
  - docs/hooks.py
  - docs/playground/build.py
watch: [src, runtime, benchmarks/results]

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

theme:
  name: material
  font: false
  icon:
    logo: material/graph-outline
  features: [content.code.copy, navigation.footer, navigation.tabs, search.highlight]
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      primary: indigo
      toggle: { icon: material/weather-night, name: Switch to dark mode }
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: indigo
      toggle: { icon: material/weather-sunny, name: Switch to light mode }
extra_css: [assets/extra.css]

markdown_extensions:
  - admonition
  - def_list
  - tables
  - toc: { permalink: true, toc_depth: 3 }
  - pymdownx.highlight
  - pymdownx.superfences:
      custom_fences:
        - { name: mermaid, class: mermaid, format: !!python/name:pymdownx.superfences.fence_code_format "" }

plugins:
  - search
  - offline # Search also works when the site is opened from a local folder.
  - mkdocstrings:
      handlers:
        python:
          paths: [src]
          options:
            heading_level: 2
            show_root_heading: true
            show_root_full_path: false
            show_source: false
            show_signature_annotations: true
            separate_signature: true
            merge_init_into_class: true
            members_order: source
            docstring_section_style: list
            docstring_options: { warn_missing_types: false, warn_unknown_params: true }

nav:
  - Start:
      - index.md
      - how-to/install.md
      - tutorial.md
      - tutorial-research.md
  - Playground: playground/index.html
  - Guides:
      - how-to/volunteer.md
      - how-to/organize.md
      - how-to/moderate.md
      - how-to/train-together.md
      - how-to/choose-a-model.md
      - how-to/datasets.md
      - how-to/own-architecture.md
      - how-to/attach.md
      - how-to/merge-checkpoints.md
      - how-to/run-a-model.md
      - how-to/python.md
      - how-to/dashboard.md
      - how-to/troubleshoot.md
  - Concepts:
      - concepts/training.md
      - concepts/public-runs.md
      - concepts/models.md
      - concepts/security.md
  - Reference:
      - reference/cli.md
      - reference/config.md
      - reference/api.md
      - reference/snn.md
      - reference/storybook.md
      - reference/glossary.md
      - reference/compatibility.md
  - Specifications:
      - design/membership.md
      - design/admission.md
      - design/aggregation.md
      - design/wire-format.md
      - design/store.md
      - design/model-file.md
      - design/merging.md
      - design/datasets.md
      - design/limits.md
      - design/untrusted-inputs.md
  - Benchmarks:
      - benchmarks/index.md
      - benchmarks/all-results.md
  - Project:
      - ARCHITECTURE.md
      - CONTRIBUTING.md
      - how-to/extend.md
      - SECURITY.md
      - CHANGELOG.md
