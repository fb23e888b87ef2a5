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
  - Start:
      - guides/plant.md
      - guides/fleets.md
      - tutorial.md
      - guides/spark.md
      - concepts.md
      - guides/install.md
  - Record:
      - guides/ros2.md
      - guides/mqtt.md
      - guides/durability.md
      - guides/mcap.md
      - guides/import.md
  - Ask:
      - guides/lake.md
      - guides/queries.md
      - guides/readings.md
      - guides/sql.md
      - guides/gaps.md
      - guides/incidents.md
      - guides/audit.md
  - Program:
      - guides/orders.md
      - guides/python.md
      - guides/services.md
      - guides/networks.md
      - guides/kafka.md
  - Operate:
      - operating/deployment.md
      - guides/apache-kafka.md
      - operating/security.md
      - operating/monitoring.md
      - operating/recovery.md
      - operating/retention.md
      - operating/upgrades.md
      - operating/troubleshooting.md
  - Reference: reference/*.md
  - Performance:
      - benchmarks.md
  - Internals: design/*.md
  - Papers: papers/*.md
