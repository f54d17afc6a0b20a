# `make docs` builds this site. It loads nothing from other hosts.
site_name: Weft
site_description: Distributed training for PyTorch
use_directory_urls: false # so that the pages also open as files
exclude_docs: |
  /tools/
hooks: [docs/tools/site_hooks.py]

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

theme:
  name: material
  font: false
  features: [navigation.footer, navigation.sections, search.highlight, toc.follow]
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      toggle: { icon: material/weather-night, name: Switch to dark mode }
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      toggle: { icon: material/weather-sunny, name: Switch to light mode }
extra_css: [assets/site.css]
extra_javascript: [assets/site.js]

markdown_extensions:
  - pymdownx.highlight
  - pymdownx.superfences
  - toc:
      permalink: true
      slugify: !!python/object/apply:pymdownx.slugs.slugify { kwds: { case: lower } } # the same anchors as on GitHub

plugins:
  - search:
      separator: '[\s\-.,:=()\[\]"/]+'

nav:
  - Overview: index.md
  - Start:
      - Getting started: getting_started.md
      - Tutorial: tutorial.md
      - Fine-tuning a large model: fine_tuning.md
      - Concepts: concepts.md
      - Choosing a pattern: choosing.md
      - Letting Weft choose: auto.md
      - Features by pattern: features.md
      - From Trainer or TRL: trainer.md
      - From Lightning: migrating.md
      - Weft and its alternatives: alternatives.md
      - Troubleshooting: troubleshooting.md
  - Everyday work:
      - Listing and comparing runs: runs.md
      - Tokens per second and MFU: throughput.md
      - Using a trained model: trained_model.md
      - Early stopping: best_and_early.md
      - Startup: startup.md
      - Experiment trackers: trackers.md
      - Hyperparameter search: tuning.md
      - Python and notebooks: python.md
  - Recovery:
      - Fault handling: faults.md
      - Resuming and exporting: resume.md
      - Restarted jobs: job_restarts.md
      - Recovering scripts: script_recovery.md
      - Bad steps: bad_steps.md
  - Existing scripts:
      - Unmodified scripts: scripts.md
      - Single-process scripts: attach.md
  - Models and data:
      - Pretrained models: pretrained.md
      - Recipes: recipes.md
      - Validation metrics: metrics.md
      - Data: data.md
      - Samplers: samplers.md
      - Grouping by length: lengths.md
      - Loaders: loaders.md
      - Streams: streams.md
      - Planning for other GPUs: planning.md
      - Memory and compilation: memory.md
      - A chunked loss: chunked_loss.md
  - Patterns:
      - allreduce: allreduce.md
      - localsgd: local_sgd.md
      - gossip: gossip.md
      - sharded: sharded.md
      - tensor: tensor.md
      - pipeline: pipeline.md
      - mesh: mesh.md
      - Mixtures of experts: experts.md
      - Tested architectures: architectures.md
      - ps: parameter_server.md
      - Large embedding tables: embeddings.md
      - federated: federated.md
  - Machines and networks:
      - GPUs: gpus.md
      - Mixed precision: mixed_precision.md
      - Multiple hosts: cluster.md
      - Compression: compression.md
      - Runs in a bucket: buckets.md
  - Across organizations:
      - Real sites: sites.md
      - Privacy: privacy.md
      - Flower: flower.md
  - Verification:
      - What a run verifies: verification.md
      - Equivalence check: equivalence.md
  - Reference:
      - Options: options.md
      - API: api.md
      - Compatibility: compatibility.md
      - Benchmarks: benchmarks.md
  - Contributing:
      - Adding a pattern: add_a_pattern.md
      - Design notes: design.md
      - Internal rules: internals.md
