"""Released import paths whose modules or names have moved.

Both paths give the same module object, so `isinstance`, monkeypatching and old pickles work. There
is no deprecation warning, because it would break programs that treat warnings as errors.
"""

import os
import sys
from importlib import import_module
from importlib.machinery import ModuleSpec, PathFinder
from types import ModuleType


class _Alias:
    """A loader that puts an existing module in the place of the requested one."""

    def __init__(self, current: str) -> None:
        self._current = current

    def create_module(self, spec: ModuleSpec) -> None:
        """Let the import system create a placeholder."""

    def exec_module(self, module: ModuleType) -> None:
        """Replace the placeholder with the current module."""
        sys.modules[module.__name__] = import_module(self._current)


class MovedModules:
    """A finder for `sys.meta_path` that resolves an old path to its current module.

    It must precede the standard finders. They would find the modules of a moved package under the
    old name too, and load a second copy of each.
    """

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        """Return a spec for an old path, and None for any other name."""
        package, _, old = name.partition(".")
        current = current_path(old) if package == "orderwire" else None
        if current is None:
            return None
        # The loader does not inherit from importlib.abc, which is slow to import.
        return ModuleSpec(name, _Alias(f"orderwire.{current}"))  # type: ignore[arg-type]


def current_path(old: str) -> str | None:
    """Return where a module has moved, or None if it has not. Paths are below `orderwire`."""
    if old in MOVED:
        return MOVED[old]
    for former, current in PACKAGES.items():
        if old.startswith(f"{former}."):
            candidate = current + old.removeprefix(former)
            if not _exists(old) and _exists(candidate):
                return candidate
    return None


def _exists(module: str) -> bool:
    """Whether the module has a file, without importing its package. The source may be in a ZIP."""
    *packages, name = module.split(".")
    spec = PathFinder.find_spec(name, [os.path.join(os.path.dirname(__file__), *packages)])
    return spec is not None and spec.has_location


def keep_released_names(module_name: str) -> None:
    """Let a module supply its entries of `RELEASED_NAMES`, which are imported on first use."""
    namespace = vars(sys.modules[module_name])
    home, names = RELEASED_NAMES[module_name.removeprefix("orderwire.")]

    def missing_attribute(name: str) -> object:
        if name in names:
            return getattr(import_module(f"orderwire._released.{home}"), name)
        if name == "__all__":  # for `import *`
            return [each for each in (*namespace, *names) if not each.startswith("_")]
        raise AttributeError(f"module {module_name!r} has no attribute {name!r}")

    namespace["__getattr__"] = missing_attribute


RELEASED_NAMES = {
    "aio.cluster.zookeeper_partition": ("constants", ["FIRST_TURN_S"]),
    "aio.net.addresses": ("pubsub", ["looked_up_ipv4"]),
    "aio.net.clock": ("pubsub", ["warn_about_clock"]),
    "aio.total.port": ("pubsub", ["monotonic_now"]),
    "bags.playback": ("bags", ["is_compressed_bag", "is_mcap_name"]),
    "cli.auditing.external": ("audit", ["external_files"]),
    "cli.bridge.running": ("commands", ["REJOIN_MAX_S", "REJOIN_MIN_S", "STOP_S"]),
    "cli.pubsub": ("commands", ["adopt_writers", "subscribe"]),
    "cli.running": ("commands", ["first_of"]),
    "discovery.foreign": ("pubsub", ["foreign_of"]),
    "discovery.map_codec": ("pubsub", ["lookup"]),
    "participant.total.payload": ("pubsub", ["require_size"]),
    "pipeline.audit.jobs": ("constants", ["TASKS_PER_CORE"]),
    "pipeline.ingest": ("ingest", ["land_raw"]),
    "pipeline.ingestion.log": ("lake", ["changed_partitions"]),
    "pipeline.ingestion.rows": ("lake", ["tally_files"]),
    "pipeline.lake": ("lake", ["removal"]),
    "pipeline.typed.dead_letters": ("lake", ["files_of", "reconcile"]),
    "pipeline.typed.encodings.keys": ("decoding", ["keys_as_json"]),
    "pipeline.typed.kinds": ("decoding", ["from_json_schema"]),
    "pipeline.typed.landing": ("ingest", ["as_text"]),
    "pipeline.typed.values": ("decoding", ["infer"]),
    "verify.external.log": ("constants", ["CELLS_MAX"]),
    "verify.external.reader": ("audit", ["read_log"]),
    "web.direct_requests": ("web", ["committed_offsets"]),
}
"""For each module that has lost names to `_released`: the module there, and the names."""

PACKAGES = {
    "discovery": "research.baselines.discovery",
    "lab": "research.lab",
    "ordering": "research.baselines.causal",
    "ordering.total": "research.baselines.total",
    "participant.readers": "participant.subscriber",
    "sim": "research.sim",
    "verify.generators": "research.generators",
}
"""Where to look for a module that is no longer in its package."""

MOVED = {
    "aio.accepting": "aio.net.accepting",
    "aio.addresses": "aio.net.addresses",
    "aio.binding": "aio.pubsub.binding",
    "aio.broker_connection": "aio.server.connection",
    "aio.broker_files": "aio.storage.files",
    "aio.broker_outbox": "aio.server.outbox",
    "aio.broker_process": "aio.launch.broker",
    "aio.broker_server": "aio.server.server",
    "aio.broker_tls_outbox": "aio.server.tls_outbox",
    "aio.channel": "aio.pubsub.channel",
    "aio.clock": "aio.net.clock",
    "aio.cluster_driver": "aio.cluster.driver",
    "aio.cluster_frames": "aio.cluster.frames",
    "aio.cluster_history": "aio.server.cluster_history",
    "aio.cluster_host": "aio.server.cluster_host",
    "aio.cluster_link": "aio.cluster.link",
    "aio.cluster_links": "aio.cluster.links",
    "aio.cluster_member": "aio.server.cluster_member",
    "aio.cluster_process": "aio.launch.cluster",
    "aio.cluster_replicas": "aio.cluster.replicas",
    "aio.cluster_security": "aio.cluster.security",
    "aio.cluster_session": "aio.cluster.session",
    "aio.cluster_status": "aio.cluster.status",
    "aio.cluster_zookeeper": "aio.cluster.zookeeper",
    "aio.cluster_zookeeper_marks": "aio.cluster.zookeeper_marks",
    "aio.cluster_zookeeper_partition": "aio.cluster.zookeeper_partition",
    "aio.cluster_zookeeper_topics": "aio.cluster.zookeeper_topics",
    "aio.connections": "aio.pubsub.connections",
    "aio.datagram": "aio.net.datagram",
    "aio.discovery_dialling": "aio.discovery.dialling",
    "aio.discovery_faults": "aio.discovery.faults",
    "aio.discovery_frames": "aio.discovery.frames",
    "aio.discovery_host": "aio.discovery.host",
    "aio.discovery_link": "aio.discovery.link",
    "aio.discovery_listener": "aio.discovery.listener",
    "aio.discovery_settings": "aio.discovery.settings",
    "aio.discovery_stream": "aio.discovery.stream",
    "aio.discovery_tls": "aio.net.tls",
    "aio.discovery_transport": "aio.discovery.transport",
    "aio.discovery_zookeeper": "aio.discovery.zookeeper",
    "aio.endpoint": "aio.pubsub.endpoint",
    "aio.frames": "aio.pubsub.frames",
    "aio.gateway_host": "aio.discovery.gateway_host",
    "aio.history_options": "aio.server.history_options",
    "aio.history_publisher": "aio.server.history_publisher",
    "aio.history_spool": "aio.server.history_spool",
    "aio.host": "aio.pubsub.host",
    "aio.impairment": "aio.net.impairment",
    "aio.inbound": "aio.pubsub.inbound",
    "aio.lane": "aio.pubsub.link",
    "aio.link": "aio.pubsub.link",
    "aio.outbound": "aio.pubsub.outbound",
    "aio.presence": "aio.pubsub.presence",
    "aio.roundtrip": "aio.pubsub.roundtrip",
    "aio.stream": "aio.pubsub.stream",
    "aio.tls_listener": "aio.net.tls_listener",
    "aio.total_batch": "aio.total.batch",
    "aio.total_frames": "aio.total.frames",
    "aio.total_member": "aio.total.member",
    "aio.total_pack": "aio.total.pack",
    "aio.total_port": "aio.total.port",
    "aio.total_relay": "aio.total.relay",
    "aio.total_trace": "aio.total.trace",
    "aio.total_views": "aio.total.views",
    "aio.zookeeper_access": "aio.zookeeper.access",
    "aio.zookeeper_client": "aio.zookeeper.client",
    "aio.zookeeper_entries": "aio.discovery.zookeeper_entries",
    "aio.zookeeper_errors": "aio.zookeeper.errors",
    "aio.zookeeper_folder": "aio.zookeeper.folder",
    "aio.zookeeper_scope": "aio.zookeeper.scope",
    "aio.zookeeper_server": "aio.zookeeper.server",
    "broker.cluster": "broker.metadata.cluster",
    "broker.group": "broker.consumer_groups.group",
    "broker.group_member": "broker.consumer_groups.group_member",
    "broker.group_model": "broker.consumer_groups.group_model",
    "broker.groups": "broker.consumer_groups.coordinator",
    "broker.hearing": "broker.replica_manager.leader_probe",
    "broker.journal": "broker.consumer_groups.journal",
    "broker.lost_replicas": "broker.replica_manager.lost_replicas",
    "broker.producer_ids": "broker.metadata.producer_ids",
    "broker.questions": "broker.replica_manager.peer_queries",
    "broker.refused_producers": "broker.replica_manager.refused_producers",
    "broker.replicas": "broker.replica_manager.replicas",
    "broker.replication.active.original": "broker.replication.active.leader",
    "broker.replication.active_active": "broker.replication.active.replica",
    "broker.replication.active_active_assigned": "broker.replication.active.assigned",
    "broker.replication.active_active_files": "broker.replication.active.files",
    "broker.replication.active_active_lanes": "broker.replication.lanes.replica",
    "broker.replication.active_active_lanes_intake": "broker.replication.lanes.intake",
    "broker.replication.active_active_lanes_member": "broker.replication.lanes.member",
    "broker.replication.active_active_lanes_original": "broker.replication.lanes.leader",
    "broker.replication.active_active_member": "broker.replication.active.member",
    "broker.replication.active_active_messages": "broker.replication.active.messages",
    "broker.replication.active_active_original": "broker.replication.active.leader",
    "broker.replication.active_active_rejoin": "broker.replication.active.rejoin",
    "broker.replication.active_active_republish": "broker.replication.active.republish",
    "broker.replication.active_active_round": "broker.replication.active.round",
    "broker.replication.active_active_rounds": "broker.replication.active.rounds",
    "broker.replication.active_standby": "broker.replication.standby.replica",
    "broker.replication.active_standby_following": "broker.replication.standby.following",
    "broker.replication.active_standby_messages": "broker.replication.standby.messages",
    "broker.replication.active_standby_recovery": "broker.replication.standby.recovery",
    "broker.replication.active_standby_term": "broker.replication.standby.term",
    "broker.replication.active_standby_waiting": "broker.replication.standby.waiting",
    "broker.replication.batch_store": "broker.replication.active.batch_store",
    "broker.replication.kept": "broker.replication.durable_state",
    "broker.replication.lane": "broker.replication.lanes.lane",
    "broker.replication.lane_copy": "broker.replication.lanes.copy",
    "broker.replication.lane_cuts": "broker.replication.lanes.cuts",
    "broker.replication.lane_messages": "broker.replication.lanes.messages",
    "broker.replication.lane_order": "broker.replication.lanes.order",
    "broker.replication.lane_producers": "broker.replication.lanes.producers",
    "broker.replication.lane_store": "broker.replication.lanes.store",
    "broker.replication.lane_waiting": "broker.replication.lanes.waiting",
    "broker.replication.lanes.original": "broker.replication.lanes.leader",
    "broker.replication.office": "broker.replication.leadership",
    "broker.replication.orphans": "broker.replication.active.orphans",
    "broker.replication.pending_journal": "broker.replication.active.pending_journal",
    "broker.replication.seal": "broker.replication.active.seal",
    "broker.replication.spans": "broker.replication.active.spans",
    "broker.settling": "broker.replica_manager.metadata_wait",
    "broker.succession": "broker.replica_manager.unclean_election",
    "broker.topic_config": "broker.metadata.topic_config",
    "broker.topics": "broker.metadata.topics",
    "broker.upkeep": "broker.replica_manager.maintenance",
    "cli.bootstrap_leases": "aio.discovery.bootstrap_leases",
    "cli.bootstrap_state": "aio.discovery.bootstrap_state",
    "cli.broker_security": "cli.options.broker_security",
    "cli.client_config": "cli.options.client_config",
    "cli.cluster_options": "cli.options.cluster",
    "cli.demo.analyst": "demo.analyst",
    "cli.demo.audits": "demo.audits",
    "cli.demo.brokers": "demo.brokers",
    "cli.demo.chat_log": "demo.chat_log",
    "cli.demo.chat_order": "demo.chat_order",
    "cli.demo.children": "demo.children",
    "cli.demo.conference": "demo.conference",
    "cli.demo.conversation": "demo.conversation",
    "cli.demo.environment": "demo.environment",
    "cli.demo.findings": "demo.findings",
    "cli.demo.floor": "demo.floor",
    "cli.demo.guest": "demo.guest",
    "cli.demo.member": "demo.member",
    "cli.demo.page": "demo.page",
    "cli.demo.replicas": "demo.replicas",
    "cli.demo.run": "demo.run",
    "cli.demo.script": "demo.script",
    "cli.demo.settings": "demo.settings",
    "cli.demo.sightings": "demo.sightings",
    "cli.demo.trader": "demo.trader",
    "cli.doctor.certificates": "doctor.certificates",
    "cli.doctor.findings": "doctor.findings",
    "cli.doctor.installation": "doctor.installation",
    "cli.doctor.network": "doctor.network",
    "cli.gateways": "cli.options.gateways",
    "cli.joining": "cli.options.joining",
    "cli.protection": "cli.options.protection",
    "cli.spark": "cli.options.spark",
    "cli.zookeeper_options": "cli.options.zookeeper",
    "lab": "research.lab",
    "participant.backbone": "participant.discovery.backbone",
    "participant.batches": "_released.batches",
    "participant.discovering": "participant.discovery.discovering",
    "participant.discovery_trace": "participant.discovery.trace",
    "participant.domain_settings": "participant.discovery.domain_settings",
    "participant.durability": "persistence.durability",
    "participant.finding": "participant.discovery.finding",
    "participant.foreign": "participant.discovery.foreign",
    "participant.kinds": "participant.discovery.kinds",
    "participant.peers": "participant.discovery.peers",
    "participant.readers": "participant.subscriber",
    "participant.reading": "participant.subscriber.options",
    "participant.settling": "participant.discovery.settling",
    "participant.total_domain": "participant.total.domain",
    "participant.total_group": "participant.total.group",
    "participant.total_payload": "participant.total.payload",
    "participant.total_seats": "participant.total.seats",
    "participant.total_settings": "participant.total.settings",
    "participant.total_tracing": "participant.total.tracing",
    "pipeline.arrow": "pipeline.source.arrow",
    "pipeline.audit_jobs": "pipeline.audit.jobs",
    "pipeline.audit_rounds": "pipeline.audit.rounds",
    "pipeline.audit_shuffle": "pipeline.audit.shuffle",
    "pipeline.audit_source": "pipeline.audit.source",
    "pipeline.audit_tasks": "pipeline.audit.tasks",
    "pipeline.audited_ingest": "pipeline.audit.audited_ingest",
    "pipeline.client": "pipeline.source.client",
    "pipeline.datasource": "pipeline.source.datasource",
    "pipeline.kafka_client": "pipeline.source.kafka_client",
    "pipeline.live_audit": "pipeline.audit.live",
    "pipeline.offsets": "pipeline.source.offsets",
    "pipeline.options": "pipeline.source.options",
    "pipeline.readers": "pipeline.source.readers",
    "pipeline.replication_audit": "pipeline.audit.replication",
    "pipeline.replication_source": "pipeline.audit.replication_source",
    "sim": "research.sim",
    "sim.artifacts": "research.sim.causal.artifacts",
    "sim.causal_vectors": "research.sim.causal.vectors",
    "sim.clocks": "research.sim.engine.clocks",
    "sim.delays": "research.sim.engine.delays",
    "sim.diagram": "research.sim.causal.diagram",
    "sim.discovery_churn": "research.sim.discovery.churn",
    "sim.discovery_judge": "research.sim.discovery.judge",
    "sim.discovery_lan": "research.sim.discovery.lan",
    "sim.discovery_population_vectors": "research.sim.discovery.population_vectors",
    "sim.discovery_ring_vectors": "research.sim.discovery.ring_vectors",
    "sim.discovery_script": "research.sim.discovery.script",
    "sim.discovery_script_run": "research.sim.discovery.script_run",
    "sim.discovery_upkeep": "research.sim.discovery.upkeep",
    "sim.discovery_vectors": "research.sim.discovery.vectors",
    "sim.discovery_world": "research.sim.discovery.world",
    "sim.drawn_schedules": "research.sim.causal.drawn_schedules",
    "sim.explore": "research.sim.engine.explore",
    "sim.failure_lines": "research.sim.total.failure_lines",
    "sim.group": "research.sim.causal.group",
    "sim.host": "research.sim.engine.host",
    "sim.judge": "research.sim.causal.judge",
    "sim.lan": "research.sim.switched.lan",
    "sim.lan_fluid": "research.sim.switched.fluid",
    "sim.lan_link": "research.sim.switched.link",
    "sim.lan_segments": "research.sim.switched.segments",
    "sim.lan_streams": "research.sim.switched.streams",
    "sim.measure": "research.sim.causal.measure",
    "sim.network": "research.sim.engine.network",
    "sim.paper_active_active": "research.sim.replication.paper_active_active",
    "sim.paper_selective_total": "research.sim.total.paper_selective_total",
    "sim.population": "research.sim.discovery.population",
    "sim.replay": "research.sim.causal.replay",
    "sim.replication_broker": "research.sim.replication.broker",
    "sim.replication_clients": "research.sim.replication.clients",
    "sim.replication_cluster": "research.sim.replication.cluster",
    "sim.replication_costs": "research.sim.replication.costs",
    "sim.replication_delays": "research.sim.replication.delays",
    "sim.replication_disk": "research.sim.replication.disk",
    "sim.replication_fingerprint": "research.sim.replication.fingerprint",
    "sim.replication_flips": "research.sim.replication.flips",
    "sim.replication_moments": "research.sim.replication.moments",
    "sim.replication_remembered": "research.sim.replication.remembered",
    "sim.replication_run": "research.sim.replication.run",
    "sim.replication_search": "research.sim.replication.search",
    "sim.replication_states": "research.sim.replication.states",
    "sim.replication_timed": "research.sim.replication.timed",
    "sim.replication_world": "research.sim.replication.world",
    "sim.replication_zookeeper": "research.sim.replication.zookeeper",
    "sim.run": "research.sim.causal.run",
    "sim.scenario": "research.sim.causal.scenario",
    "sim.scenarios": "research.sim.causal.scenarios",
    "sim.schedule": "research.sim.causal.schedule",
    "sim.sdp_run": "research.sim.discovery.sdp_run",
    "sim.selective_total_formulas": "research.sim.total.formulas",
    "sim.selective_total_judge": "research.sim.total.judge",
    "sim.selective_total_run": "research.sim.total.run",
    "sim.selective_total_trace": "research.sim.total.trace",
    "sim.selective_total_vectors": "research.sim.total.vectors",
    "sim.selective_total_window": "research.sim.total.window",
    "sim.serial_channel": "research.sim.total.serial_channel",
    "sim.swarm": "research.sim.causal.swarm",
    "sim.total_order_costs": "research.sim.total.costs",
    "sim.vector_format": "research.sim.engine.vector_format",
    "sim.workload": "research.sim.causal.workload",
    "sim.world": "research.sim.engine.world",
    "sim.zookeeper_tree": "research.sim.replication.zookeeper_tree",
    "verify.audit": "verify.batch.audit",
    "verify.causal": "verify.oracles.causal",
    "verify.chain": "verify.oracles.chain",
    "verify.delta": "verify.oracles.delta",
    "verify.discovery": "verify.oracles.discovery",
    "verify.discovery_audit": "verify.batch.discovery_audit",
    "verify.discovery_synthetic": "research.generators.discovery_synthetic",
    "verify.fifo": "verify.oracles.fifo",
    "verify.generators": "research.generators",
    "verify.group_synthetic": "research.generators.group_synthetic",
    "verify.group_views": "verify.oracles.group_views",
    "verify.history": "verify.oracles.history",
    "verify.kafka_batches": "verify.replicated.kafka_batches",
    "verify.live": "verify.streaming.audit",
    "verify.live_channel": "verify.streaming.channel",
    "verify.live_discovery": "verify.streaming.discovery",
    "verify.live_heads": "verify.streaming.heads",
    "verify.live_order": "verify.streaming.order",
    "verify.live_parts": "verify.streaming.parts",
    "verify.live_total": "verify.streaming.total",
    "verify.live_views": "verify.streaming.views",
    "verify.replication": "verify.replicated.invariants",
    "verify.replication_audit": "verify.replicated.audit",
    "verify.replication_history": "verify.replicated.history",
    "verify.replication_merge": "verify.replicated.merge",
    "verify.selective_total": "verify.oracles.selective_total",
    "verify.source": "verify.batch.source",
    "verify.synthetic": "research.generators.synthetic",
    "verify.total_audit": "verify.batch.total_audit",
}
