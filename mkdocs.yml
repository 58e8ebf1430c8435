# The manual's site, which scripts/build_site.py builds with Zensical.
site_name: Windlass
docs_dir: target/site-sources
site_dir: target/site
# The pages then also work from a local directory.
use_directory_urls: false

theme:
  # The default fonts would load from another site.
  font: false
  features: [navigation.sections, navigation.footer, content.code.copy, search.highlight]
  palette:
    - { media: "(prefers-color-scheme: light)", scheme: default }
    - { media: "(prefers-color-scheme: dark)", scheme: slate }

extra_css: [site.css]

markdown_extensions:
  - pymdownx.highlight
  - pymdownx.superfences
  - toc:
      permalink: true
      # These anchors equal those of GitHub.
      slugify: !!python/object/apply:pymdownx.slugs.slugify { kwds: { case: lower } }

nav:
  - Getting started:
      - Overview: README.md
      - guides/installation.md
      - quickstart.md
      - Examples: repository/examples/README.md
  - Comparing:
      - guides/comparing-modes.md
      - guides/simulation.md
      - guides/sync-async-or-fedavg.md
      - benchmarks.md
  - Training:
      - guides/pytorch.md
      - guides/torchrun.md
      - guides/gpus.md
      - guides/embeddings.md
      - guides/keras-jax.md
      - guides/built-in-models.md
      - guides/click-logs.md
  - Operating:
      - guides/ssh-hosts.md
      - guides/multi-node.md
      - guides/checkpoints.md
      - guides/monitoring.md
      - guides/troubleshooting.md
  - Federated learning:
      - guides/federated.md
      - guides/federated-algorithms.md
      - guides/deploying-a-federation.md
      - guides/sites.md
      - guides/privacy.md
      - guides/flower.md
  - Concepts:
      - concepts/modes.md
      - concepts/scripts.md
      - concepts/compression.md
      - concepts/reproducibility.md
      - concepts/security.md
  - Reference:
      - reference/cli.md
      - reference/python.md
      - reference/compatibility.md
      - reference/differences.md
      - reference/restarts.md
      - reference/warnings.md
      - reference/environment.md
      - reference/formats.md
      - repository/CHANGELOG.md
  - Development:
      - repository/CONTRIBUTING.md
      - repository/ARCHITECTURE.md
      - internals/protocol.md
      - internals/optimization-notes.md
      - repository/SECURITY.md
