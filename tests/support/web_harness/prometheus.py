"""Debian's Prometheus, which scrapes one address and evaluates rules."""

import json
import shutil
import subprocess

from broker_harness.monitoring import free_address, get


class Prometheus:
    def __init__(self, stack, config):
        """`config` is a prometheus.yml; its intervals should be short."""
        assert shutil.which("prometheus"), "this test needs prometheus on the PATH"
        subprocess.run(["promtool", "check", "config", config], check=True, capture_output=True)
        self.address = free_address()
        command = [
            "prometheus",
            f"--config.file={config}",
            f"--storage.tsdb.path={config.with_name('prometheus-data')}",
            f"--web.listen-address={self.address}",
            "--log.level=warn",
        ]
        self._process = stack.enter_context(subprocess.Popen(command))
        stack.callback(self._process.terminate)

    def firing(self):
        """Return the summaries of the alerts that fire."""
        assert self._process.poll() is None
        status, body = get(self.address, "/api/v1/alerts")
        alerts = json.loads(body)["data"]["alerts"] if status == 200 else []
        return {each["annotations"]["summary"] for each in alerts if each["state"] == "firing"}
