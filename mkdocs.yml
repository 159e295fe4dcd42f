# The manual as a site: `make docs` builds it into build/site. Paths begin at the repository's root; see docs/site_hooks.py.
site_name: disttrain
site_dir: build/site
strict: true
use_directory_urls: false # so that links also work in a site that is opened from files
hooks: [docs/site_hooks.py]
theme:
  name: material
  font: false # the site loads nothing from other hosts
  features: [navigation.sections, navigation.footer, content.code.copy, search.highlight]
extra_css: [docs/site.css]
validation: {omitted_files: warn, absolute_links: warn, unrecognized_links: warn, anchors: warn}
markdown_extensions:
  - tables
  - toc: {permalink: true, toc_depth: 3}
  - pymdownx.highlight
  - pymdownx.superfences
plugins:
  - search
nav:
  - Start:
      - Overview: README.md
      - docs/install.md
      - docs/concepts.md
      - docs/compatibility.md
  - Train:
      - docs/own_program.md
      - FSDP2 and DeepSpeed: docs/sharding.md
      - docs/trainers.md
      - docs/own_loop.md
      - docs/hybrid.md
      - docs/finetune.md
      - docs/data.md
      - docs/gpus.md
      - docs/strategies.md
      - docs/compare.md
  - Run:
      - docs/cluster.md
      - docs/internet.md
      - docs/hub.md
      - docs/monitor.md
      - docs/results.md
      - docs/troubleshooting.md
  - Federate:
      - docs/federated.md
      - docs/privacy.md
  - Understand:
      - docs/algorithms.md
      - docs/benchmarks.md
      - docs/extend.md
      - The PLM recipe: configs/plm/README.md
  - Look up:
      - Settings: docs/reference.md
      - Commands: docs/commands.md
      - docs/api.md
      - docs/changelog.md
      - SECURITY.md
  - For contributors:
      - CONTRIBUTING.md
      - docs/contributors/protocol.md
      - docs/contributors/keys.md
      - docs/contributors/late_rounds.md
      - Guards: docs/contributors/guards.md
      - simulations/README.md
      - simulations/benchmarks/README.md
      - simulations/checks/README.md
      - simulations/papers/README.md
