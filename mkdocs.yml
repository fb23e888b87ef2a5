site_name: Orderwire
site_description: Ordered messaging from device to Spark table
use_directory_urls: false # the built site also works without a web server
theme:
  name: readthedocs
  highlightjs: false
extra_css: [style.css]
exclude_docs: |
  *.py
  *.toml
  __pycache__/
validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn
hooks: [docs/hooks.py]
markdown_extensions:
  - attr_list
  - pymdownx.highlight:
      noclasses: true
  - pymdownx.superfences
  - toc:
      permalink: true
plugins:
  - search
nav:
  - index.md
  - tutorial.md
  - benchmarks.md
  - Guides:
      - guides/install.md
      - guides/arm.md
      - guides/orders.md
      - guides/total-order.md
      - guides/durability.md
      - guides/python.md
      - guides/schemas.md
      - guides/shell.md
      - guides/mcap.md
      - guides/performance.md
      - guides/discovery.md
      - guides/two-hosts.md
      - guides/three-hosts.md
      - guides/networks.md
      - guides/clocks.md
      - guides/kafka.md
      - guides/ros2.md
      - guides/mqtt.md
      - guides/plant.md
      - guides/fleets.md
      - guides/spark.md
      - guides/lake.md
      - guides/queries.md
      - guides/gaps.md
      - guides/incidents.md
      - guides/device-payloads.md
      - guides/streaming-audit.md
      - guides/change-feeds.md
      - guides/other-systems.md
      - guides/troubleshooting.md
  - Operating:
      - operating/deployment.md
      - operating/spark.md
      - operating/security.md
      - operating/robots.md
      - operating/monitoring.md
      - operating/scaling.md
      - operating/growing.md
      - operating/console.md
      - operating/backup.md
      - operating/recovery.md
      - operating/retention.md
      - operating/erasure.md
      - operating/upgrades.md
  - Reference: reference/*.md
  - Design:
      - design/architecture.md
      - design/verification.md
      - Protocols: design/protocols/*.md
      - Decisions: design/decisions/*.md
  - Papers: papers/*.md
