"""The import paths of earlier releases, which `dida.compat` serves.

Each line has a former module of dida, the modules that hold its names now in the order in which they are searched, and
then any OldName=NewName. The table is a module, because PyInstaller and its like leave data files out of a program.
"""

TABLE = """\
adapters: base.adapters
addresses: base.addresses
backup: supervisor.backup
backup.creation: supervisor.backup.creation
backup.encryption: supervisor.backup.encryption
backup.former: supervisor.backup.former
backup.health: supervisor.backup.health
backup.progress: supervisor.backup.progress
backup.pruning: supervisor.backup.pruning
backup.repository: supervisor.backup.repository
backup.restoring: supervisor.backup.restoring
backup.schedule: supervisor.backups
backup.source: supervisor.backup.source
backup.summary: supervisor.backup.summary
backup.vanished: supervisor.backup.vanished
backup.verification: supervisor.backup.verification
batches: storage.replication.batches
chain: protocols.wire.records base.records console.application Touch=Access
chain_messages: protocols.wire.chains protocols.wire.runs protocols.wire.messages Runs=ListRuns Workers=ListWorkers
chains: scheduler.runs
chains.activity: scheduler.runs.activity
chains.adoption: scheduler.runs.adoption
chains.archived: scheduler.runs.archived
chains.arguments: scheduler.runs.arguments
chains.catalog: scheduler.runs.catalog
chains.causes: scheduler.runs.causes
chains.changes: scheduler.runs.changes
chains.ended_runs: scheduler.runs.ended_runs
chains.endings: scheduler.runs.endings
chains.epochs: scheduler.runs.epochs
chains.frames: protocols.wire.frames
chains.journal: protocols.wire.journal
chains.kept_run: scheduler.runs.kept_run
chains.losses: scheduler.runs.losses
chains.messages: protocols.wire.chains
chains.placement: scheduler.runs.placement
chains.pools: scheduler.runs.pools
chains.records: protocols.wire.records
chains.recovery: scheduler.runs.recovery
chains.redo: worker.core.redo
chains.reported: scheduler.runs.reported
chains.run_ids: scheduler.runs.run_ids protocols.wire.run_ids
chains.run_index: scheduler.runs.run_index
chains.run_record: scheduler.runs.run_record
chains.run_view: scheduler.runs.run_view
chains.runs: scheduler.runs.runs
chains.scheduling: scheduler.runs.scheduling
chains.steps: worker.core.steps
chains.texts: functions.texts
chains.tracebacks: protocols.wire.tracebacks
chains.trends: scheduler.runs.trends
chains.work_events: protocols.wire.work_events
chains.worker: worker.core
chains.worker.attempts: worker.core.attempts
chains.worker.budget: worker.core.budget
chains.worker.deltas: worker.core.deltas
chains.worker.effects: worker.core.effects
chains.worker.handoff: worker.core.handoff
chains.worker.key_queues: base.key_queues
chains.worker.leader: worker.core.leader
chains.worker.outbox: worker.core.outbox
chains.worker.reports: worker.core.reports
chains.worker.run_ahead: worker.core.run_ahead
chains.worker.run_logs: worker.core.run_logs
chains.worker.state: worker.core.state
chains.worker.step: worker.core.step
chains.worker.timing: worker.core.timing
chains.worker.write_buffer: worker.core.write_buffer
checking: console.puppetmaster.refusals console.puppetmaster.checking
cli.config: supervisor.node_options
cli.control: supervisor.control
cli.founding: supervisor.founding
cli.generations: supervisor.generations
cli.layout: supervisor.layout
cli.member: supervisor.member
cli.progress: supervisor.progress
cli.recovered_identity: supervisor.recovery.identity
cli.recovered_settings: supervisor.recovery.settings
cli.recovery: supervisor.recovery.steps
cli.review: supervisor.review cli.existing_project
cli.running: supervisor.running supervisor.declaring Running=Supervisor
cli.scripted: supervisor.scripted
cli.settings: supervisor.settings
cli.state: machine.project.state
cli.store_owner: supervisor.store_owner
cli.supervisor: supervisor.pcs_process Supervisor=PcsProcess
cli.unfinished_join: supervisor.joining
cli.upkeep: supervisor.upkeep
client.locate: machine.project.locate
client.project: machine.project.config
cluster: machine.cluster
cluster.exchange: machine.cluster.exchange
cluster.folder: machine.cluster.folder
cluster.generations: machine.cluster.generations
cluster.invitations: machine.cluster.invitations
cluster.registrar: machine.cluster.registrar
cluster.standing: machine.cluster.standing
commit: storage.replication.coordinator
completion: console.completion console.puppetmaster.files
console.commands: console.puppetmaster.commands console.puppetmaster.commands.nodes console.puppetmaster.commands.runs console.puppetmaster.commands.loading console.puppetmaster.commands.queries console.puppetmaster.commands.records console.puppetmaster.commands.faults console.puppetmaster.commands.expectations
console.script: console.puppetmaster.script console.syntax
control_messages: machine.pcs.messages machine.pcs.launch
debugging: testing.debugging
debugging.execution: testing.debugging.execution
debugging.failed_step: testing.debugging.failed_step
debugging.overlays: testing.debugging.overlays
debugging.system: testing.debugging.system
debugging.terminal: testing.debugging.terminal
decoding: base.decoding
detection: storage.replication.detection
disk: storage.disk
disk.archive: storage.disk.archive
disk.checkpoint: storage.disk.checkpoint
disk.failures: scheduler.archive.failures
disk.folder: storage.disk.folder
disk.history: scheduler.archive.history
disk.history_backup: supervisor.backup.history_backup
disk.log: storage.disk.log
disk.run_table: scheduler.archive.run_table
disk.shrinking: storage.disk.shrinking
disk.trends: scheduler.archive.trends
disk.writer: storage.disk.writer
editing: console.editing
engines: worker.engines
engines.dask: worker.engines.dask
engines.engine: worker.engines.engine
engines.ray: worker.engines.ray
engines.subtasks: worker.engines.subtasks
executed: storage.replication.executed Executed=ReplyCache
failpoints: storage.replication.failpoints
file_modes: base.file_modes
files: console.data_files errors console.puppetmaster.files
flows: functions.flows
flows.api: functions.flows.api
flows.awaits: functions.flows.awaits
flows.definition: functions.flows.definition
flows.errors: functions.flows.errors
flows.large: functions.flows.large
flows.mistakes: functions.flows.mistakes
flows.no_loop: functions.flows.no_loop
flows.outputs: functions.flows.outputs
flows.replay: functions.flows.replay
flows.sessions: functions.flows.sessions
flows.signals: functions.flows.signals
flows.tasks: functions.flows.tasks
foreground: supervisor.foreground
foreground.callback: supervisor.foreground.callback
foreground.follower: supervisor.foreground.follower
foreground.following: supervisor.foreground.following
foreground.network: supervisor.foreground.network
foreground.output: supervisor.foreground.output
foreground.probes: supervisor.foreground.probes
foreground.process: supervisor.foreground.process
foreground.running: supervisor.foreground.running
foreground.settings: supervisor.foreground.settings
foreground.streams: supervisor.foreground.streams
foreground.terminal: supervisor.foreground.terminal
frontend: client.operations Operation=ClientOperation
fsync: base.fsync
functions.attempt: worker.runner.attempt
functions.beginning: functions.decisions
gossip: storage.replication.gossip storage.replication.snapshot Replication=ReplicaState Copy=Snapshot
groups: base.placement Groups=Shards
guide: console.guide
joining: storage.replication.joining
ledger: scheduler.ledger
ledger.agreement: scheduler.ledger.agreement
ledger.answers: scheduler.ledger.answers
ledger.atomic: scheduler.ledger.atomic
ledger.attempts: scheduler.ledger.attempts
ledger.builds: scheduler.ledger.builds
ledger.calendar: protocols.wire.calendar
ledger.cancellation: scheduler.ledger.cancellation
ledger.children: scheduler.ledger.children
ledger.clock_jumps: scheduler.ledger.clock_jumps
ledger.commands: scheduler.ledger.commands
ledger.compensations: scheduler.ledger.compensations
ledger.conditions: scheduler.ledger.conditions
ledger.declarations: scheduler.ledger.declarations
ledger.deployments: scheduler.ledger.deployments
ledger.effects: scheduler.ledger.effects
ledger.epilogues: scheduler.ledger.epilogues
ledger.families: scheduler.ledger.families
ledger.flows: scheduler.ledger.flows
ledger.history: scheduler.ledger.history
ledger.identity: scheduler.ledger.identity
ledger.inbox: scheduler.ledger.inbox
ledger.jobs: scheduler.ledger.jobs
ledger.labels: scheduler.ledger.labels
ledger.leadership: scheduler.ledger.leadership
ledger.ledger: scheduler.ledger.ledger
ledger.lifecycle: scheduler.ledger.lifecycle
ledger.outboxes: scheduler.ledger.outboxes
ledger.postdated: scheduler.ledger.postdated
ledger.postponed: scheduler.ledger.postponed
ledger.problems: scheduler.ledger.problems
ledger.queue_load: scheduler.ledger.queue_load
ledger.queues: scheduler.ledger.queues
ledger.results: scheduler.ledger.results
ledger.retention: scheduler.ledger.retention
ledger.retries: scheduler.ledger.retries
ledger.rotation: scheduler.ledger.rotation
ledger.rows: scheduler.ledger.rows
ledger.schedules: scheduler.ledger.schedules
ledger.settlement: scheduler.ledger.settlement
ledger.signals: scheduler.ledger.signals
ledger.start_order: scheduler.ledger.start_order
ledger.step_times: scheduler.ledger.step_times
ledger.streams: scheduler.ledger.streams
ledger.table: scheduler.ledger.table
ledger.tasks: scheduler.ledger.tasks
ledger.tree: scheduler.ledger.tree
ledger.turns: scheduler.ledger.turns
ledger.unique: scheduler.ledger.unique
ledger.views: scheduler.ledger.views
ledger.waiters: scheduler.ledger.waiters
loading: worker.runner.code.loading worker.runner.code.sources
locks: storage.replication.participant
log: storage.replication.log
membership: storage.replication.membership
memory: testing.memory
messages: protocols.wire.messages
metrics: base.metrics
operations: storage.replication.operations Waiting=PendingRequest
outputs: storage.replication.outputs storage.replication.config
palette: console.style Palette=Style
pcs: machine.pcs
pcs.backups: machine.pcs.backups
pcs.call_back: machine.pcs.call_back
pcs.client: machine.pcs.client
pcs.cluster: machine.pcs.cluster
pcs.data_loss: machine.pcs.data_loss
pcs.data_root: machine.pcs.data_root
pcs.gateway_link: machine.pcs.gateway_link
pcs.kept_table: machine.pcs.kept_table
pcs.launch: machine.pcs.launch
pcs.log_folder: machine.pcs.log_folder
pcs.messages: machine.pcs.messages
pcs.node: machine.pcs.node
pcs.node_process: machine.pcs.node_process
pcs.output_polling: machine.pcs.output_polling
pcs.owners: machine.pcs.owners
pcs.processes: machine.pcs.processes
pcs.restarts: machine.pcs.restarts
pcs.servers: machine.pcs.servers
pcs.table: machine.pcs.table
pcs.tokens: machine.pcs.tokens
peer_messages: storage.replication.messages storage.replication.streams
permissions: base.permissions
placement: base.placement
plain:
plain.aio: client.aio
plain.blocking: client.sync
plain.relay: client.relay
plain.shell: client.shell
plain.sockets: client.sockets
platforms: base.platforms
project: machine.project
project.config: machine.project.config
project.files: machine.project.files
project.locate: machine.project.locate
project.state: machine.project.state
protocols.batch: console.puppetmaster.batch
protocols.collector: worker.server.collector Collector=DebugReporter
protocols.console: console.terminal
protocols.data_files: console.puppetmaster.populate
protocols.departure: worker.server.departure Departure=Draining
protocols.execution: worker.server.execution worker.runner.policy worker.runner.loader worker.runner.failures functions.texts Terms=ExecutionPolicy
protocols.frontend: client.blocking client.storage_client protocols.wire.texts worker.server.run_storage FrontEnd=StorageClient
protocols.handover: protocols.wire.chains worker.core.handoff HandOver=Handoff
protocols.isolated: worker.runner.single
protocols.isolation: worker.hosts.isolated worker.hosts.environment OperatorProcess=IsolatedProcess
protocols.machines: console.puppetmaster.pcs_directory Machines=PcsDirectory
protocols.named_nodes: console.puppetmaster.nodes Once=Event
protocols.pcs: machine.pcs.client machine.pcs.node PcsCommands=PcsNode
protocols.peers: protocols.link_pool Peers=ConnectionPool
protocols.player: console.puppetmaster.script_runner Player=ScriptRunner
protocols.puppetmaster: console.stdio console.puppetmaster.debug_port
protocols.questions: console.puppetmaster.commands.queries
protocols.reports: worker.server.reports Reports=ReportQueue
protocols.scheduler: scheduler.server.node
protocols.stdio: console.stdio
protocols.storage: storage.server.node
protocols.system: console.puppetmaster.cluster System=Cluster
protocols.terminal: console.terminal
protocols.threads: worker.runner.threads client.blocking Late=TimedOut Job=Task
protocols.trials: console.puppetmaster.commands.expectations console.puppetmaster.client_runs
protocols.worker: worker.server.node worker.core.attempts worker.core.step
protocols.workers: scheduler.server.workers
puppetmaster: console.puppetmaster
puppetmaster.attaching: console.puppetmaster.attaching
puppetmaster.batch: console.puppetmaster.batch
puppetmaster.checking: console.puppetmaster.checking
puppetmaster.client_runs: console.puppetmaster.client_runs
puppetmaster.cluster: console.puppetmaster.cluster
puppetmaster.commands: console.puppetmaster.commands
puppetmaster.commands.base: console.puppetmaster.commands.base
puppetmaster.commands.expectations: console.puppetmaster.commands.expectations
puppetmaster.commands.faults: console.puppetmaster.commands.faults
puppetmaster.commands.loading: console.puppetmaster.commands.loading
puppetmaster.commands.nodes: console.puppetmaster.commands.nodes
puppetmaster.commands.others: console.puppetmaster.commands console.puppetmaster.commands.expectations
puppetmaster.commands.queries: console.puppetmaster.commands.queries
puppetmaster.commands.records: console.puppetmaster.commands.records
puppetmaster.commands.runs: console.puppetmaster.commands.runs
puppetmaster.console_storage: console.puppetmaster.console_storage
puppetmaster.context: console.puppetmaster.context
puppetmaster.debug_port: console.puppetmaster.debug_port
puppetmaster.files: console.puppetmaster.files
puppetmaster.line_work: console.puppetmaster.line_work
puppetmaster.local_pcs: console.puppetmaster.local_pcs
puppetmaster.node_calls: console.puppetmaster.node_calls
puppetmaster.node_spec: console.puppetmaster.node_spec
puppetmaster.nodes: console.puppetmaster.nodes
puppetmaster.pcs_directory: console.puppetmaster.pcs_directory
puppetmaster.populate: console.puppetmaster.populate
puppetmaster.refusals: console.puppetmaster.refusals
puppetmaster.script: console.puppetmaster.script
puppetmaster.script_runner: console.puppetmaster.script_runner
puppetmaster.script_state: console.puppetmaster.script_state
puppetmaster.session: console.puppetmaster.session
puppetmaster.session_console: console.puppetmaster.session_console
puppetmaster.tty: console.puppetmaster.tty
records: base.records
redo: worker.core.redo protocols.wire.records
replica: storage.replication.replica
replicas: client.replicas Replicas=ReplicaDirectory
replication: storage.replication
replication.batches: storage.replication.batches
replication.changes: storage.replication.changes
replication.concerns: storage.replication.concerns
replication.config: storage.replication.config
replication.context: storage.replication.context
replication.coordinator: storage.replication.coordinator
replication.detection: storage.replication.detection
replication.directory: storage.replication.directory
replication.durable: storage.replication.durable
replication.entries: storage.replication.entries
replication.executed: storage.replication.executed
replication.failpoints: storage.replication.failpoints
replication.fences: storage.replication.fences
replication.forwarding: storage.replication.forwarding
replication.gossip: storage.replication.gossip
replication.joining: storage.replication.joining
replication.keys: storage.replication.keys
replication.leaving: storage.replication.leaving
replication.log: storage.replication.log
replication.losses: storage.replication.losses
replication.membership: storage.replication.membership
replication.messages: storage.replication.messages
replication.next_view: storage.replication.next_view
replication.operations: storage.replication.operations
replication.outputs: storage.replication.outputs
replication.parked: storage.replication.parked
replication.participant: storage.replication.participant
replication.peer_replies: storage.replication.peer_replies
replication.recovery: storage.replication.recovery
replication.replica: storage.replication.replica
replication.requests: storage.replication.requests
replication.room: storage.replication.room
replication.servers: storage.replication.servers
replication.shrinking: storage.replication.shrinking
replication.slow_disks: storage.replication.slow_disks
replication.snapshot: storage.replication.snapshot
replication.store: storage.replication.store
replication.streams: storage.replication.streams
replication.ticks: storage.replication.ticks
replication.transactions: storage.replication.transactions
replication.view_change: storage.replication.view_change
requests: storage.replication.requests
ring: base.placement
run_record: scheduler.runs.run_record protocols.wire.runs protocols.wire.chains SLACK=REPORT_DELAY DOUBT=LATE_REPORT_WINDOW GRACE=RECOVERY_DELAY
runner: worker.runner
runner.attempt: worker.runner.attempt
runner.awaited_tasks: worker.runner.awaited_tasks
runner.code: worker.runner.code
runner.code.aliases: worker.runner.code.aliases
runner.code.app: worker.runner.code.app
runner.code.by_value: worker.runner.code.by_value
runner.code.commit_hooks: worker.runner.code.commit_hooks
runner.code.decorated: worker.runner.code.decorated
runner.code.env_file: worker.runner.code.env_file
runner.code.environment_cache: worker.runner.code.environment_cache
runner.code.environments: worker.runner.code.environments
runner.code.import_threads: worker.runner.code.import_threads
runner.code.installer: worker.runner.code.installer
runner.code.integration: worker.runner.code.integration
runner.code.labelled: worker.runner.code.labelled
runner.code.layer: worker.runner.code.layer
runner.code.lifecycle: worker.runner.code.lifecycle
runner.code.loading: worker.runner.code.loading
runner.code.mistakes: worker.runner.code.mistakes
runner.code.modules: worker.runner.code.modules
runner.code.names: worker.runner.code.names
runner.code.packages: worker.runner.code.packages
runner.code.roots: worker.runner.code.roots
runner.code.shared_variables: worker.runner.code.shared_variables
runner.code.source: worker.runner.code.source
runner.code.sources: worker.runner.code.sources
runner.code.standard_classes: worker.runner.code.standard_classes
runner.code.temporary: worker.runner.code.temporary
runner.code.unpacked: worker.runner.code.unpacked
runner.code.watch: worker.runner.code.watch
runner.debugger: worker.runner.debugger
runner.deferreds: worker.runner.deferreds
runner.engine: worker.runner.engine
runner.engine.bundles: worker.runner.engine.bundles
runner.engine.channel: worker.runner.engine.channel
runner.engine.child: worker.runner.engine.child
runner.engine.children: worker.runner.engine.children
runner.engine.last_resort: worker.runner.engine.last_resort
runner.engine.remote: worker.runner.engine.remote
runner.failures: worker.runner.failures
runner.finding: worker.runner.finding
runner.imports: worker.runner.imports
runner.interrupts: worker.runner.interrupts
runner.lifetimes: worker.runner.lifetimes
runner.loader: worker.runner.loader
runner.log_levels: worker.runner.log_levels
runner.log_lines: worker.runner.log_lines
runner.loops: worker.runner.loops
runner.messages: worker.runner.messages
runner.parent: worker.runner.parent
runner.pipes: worker.runner.pipes
runner.policy: worker.runner.policy
runner.printing: worker.runner.printing
runner.process: worker.runner.process
runner.process.children: worker.runner.process.children
runner.process.crashes: worker.runner.process.crashes
runner.process.fork_server: worker.runner.process.fork_server
runner.process.inspection: worker.runner.process.inspection
runner.process.interpreter: worker.runner.process.interpreter
runner.process.launch: worker.runner.process.launch
runner.process.sandbox: worker.runner.process.sandbox
runner.process.seccomp: worker.runner.process.seccomp
runner.process.table: worker.runner.process.table
runner.programs: worker.runner.programs
runner.redirection: worker.runner.redirection
runner.shared: worker.runner.shared
runner.single: worker.runner.single
runner.step_threads: worker.runner.step_threads
runner.storage: worker.runner.storage
runner.threads: worker.runner.threads
runner.turns: worker.runner.turns
runs: scheduler.runs.runs scheduler.runs.catalog
scalars: base.scalars
scheduler.admission: scheduler.server.admission
scheduler.archiving: scheduler.server.archiving
scheduler.backups: scheduler.server.backups
scheduler.blobs: scheduler.server.blobs
scheduler.cancelling: scheduler.core.plain
scheduler.deploying: scheduler.server.deploying
scheduler.dispatch: scheduler.core.dispatch
scheduler.driver: scheduler.server.driver
scheduler.durable: scheduler.core.durable
scheduler.election: scheduler.core.election
scheduler.history: scheduler.server.history
scheduler.journals: scheduler.server.journals
scheduler.keeping: scheduler.server.keeping
scheduler.metrics: scheduler.server.metrics
scheduler.node: scheduler.server.node
scheduler.outboxes: scheduler.server.outboxes
scheduler.presence: scheduler.server.presence
scheduler.relayed: scheduler.server.relayed
scheduler.results: scheduler.server.results
scheduler.routing: scheduler.server.routing
scheduler.turns: scheduler.core.turns
scheduler.usage: scheduler.server.usage
scheduler.verbs: scheduler.server.verbs
scheduler.verification: scheduler.core.verification
scheduler.waiting: scheduler.server.waiting
scheduler.watching: scheduler.server.watching
scheduler.workers: scheduler.server.workers
scheduling: scheduler.core scheduler.runs.scheduling
scheduling.blobs: scheduler.core.blobs
scheduling.context: scheduler.core.context
scheduling.demand: scheduler.core.demand
scheduling.dispatch: scheduler.core.dispatch
scheduling.durable: scheduler.core.durable
scheduling.effects: scheduler.core.effects
scheduling.election: scheduler.core.election
scheduling.ended: scheduler.core.ended
scheduling.figures: scheduler.core.figures
scheduling.live: scheduler.core.live
scheduling.machine: scheduler.core.machine
scheduling.plain: scheduler.core.plain
scheduling.record_watch: scheduler.core.record_watch
scheduling.requests: scheduler.core.requests
scheduling.results: scheduler.core.results
scheduling.tasks: scheduler.core.tasks
scheduling.turns: scheduler.core.turns
scheduling.upgrades: scheduler.core.upgrades
scheduling.urgency: scheduler.core.urgency
scheduling.verification: scheduler.core.verification
script: console.puppetmaster.script console.syntax console.puppetmaster.commands console.puppetmaster.commands.nodes console.puppetmaster.commands.runs console.puppetmaster.commands.loading console.puppetmaster.commands.queries console.puppetmaster.commands.records console.puppetmaster.commands.faults console.puppetmaster.commands.expectations console.fields
security: protocols.security
security.authority: protocols.security.authority
security.client: protocols.security.client
security.credentials: protocols.security.credentials
security.files: protocols.security.files
security.generations: machine.cluster.generations machine.project.state
security.identity: protocols.security.identity
security.invitations: machine.cluster.invitations
security.machine: machine.cluster.folder
security.pinning: protocols.security.pinning
security.proofs: protocols.security.proofs
security.public_certificate: protocols.security.public_certificate
security.registrar: machine.cluster.registrar
security.server_secret: protocols.security.server_secret
security.tokens: protocols.security.tokens
security.variables: protocols.security.variables
services.forks: protocols.forks
services.launch: machine.pcs.launch
services.node_process: machine.pcs.node_process machine.pcs.kept_table
services.own_pcs: console.puppetmaster.local_pcs OwnPcs=PcsProcess
services.processes: machine.pcs.processes services.logs TakenUp=AdoptedProcess
services.terminal: console.puppetmaster.tty
sessions: client.sessions UpdateIds=RequestIds Seen=CausalContext
simulate: testing.simulator
simulate.__main__: testing.simulator.__main__
simulate.atomic: testing.simulator.atomic
simulate.audit: testing.simulator.audit
simulate.bank: testing.simulator.bank
simulate.channel: testing.simulator.channel
simulate.checkers: testing.simulator.checkers
simulate.clients: testing.simulator.clients
simulate.decisions: testing.simulator.decisions
simulate.durable: testing.simulator.durable
simulate.events: testing.simulator.events
simulate.execution: testing.simulator.execution
simulate.faults: testing.simulator.faults
simulate.flows: testing.simulator.flows
simulate.followers: testing.simulator.followers
simulate.history: testing.simulator.history
simulate.leader: testing.simulator.scheduler
simulate.live: testing.simulator.live
simulate.network: testing.simulator.network
simulate.node: testing.simulator.node
simulate.operators: testing.simulator.operators
simulate.plan: testing.simulator.plan
simulate.process: testing.simulator.process
simulate.runs: testing.simulator.runs
simulate.scenario: testing.simulator.scenario
simulate.scheduler: testing.simulator.scheduler
simulate.serializability: testing.simulator.serializability
simulate.servers: testing.simulator.servers
simulate.sql: testing.simulator.sql
simulate.verdict: testing.simulator.verdict
simulate.witness: testing.simulator.witness
steps: worker.core.steps
storage.disk_log: storage.server.disk_log
storage.fast_path: storage.server.fast_path
storage.node: storage.server.node
storage.rescue: storage.server.rescue
storage.served: storage.server.served
storage.snapshots: storage.server.snapshots
store: storage.replication.store
story: console.run_report
tables: console.tables
text: base.text
timestamps: base.timestamps
versions: base.versions
wire: protocols.wire.grammar
wire.app: protocols.wire.app
wire.arguments: protocols.wire.arguments
wire.backups: protocols.wire.backups
wire.bundles: protocols.wire.bundles
wire.cluster: protocols.wire.cluster
wire.declarations: protocols.wire.declarations
wire.defaults: protocols.wire.defaults
wire.deployments: protocols.wire.deployments
wire.durable: protocols.wire.durable
wire.flows: protocols.wire.flows
wire.foreign: protocols.wire.foreign
wire.grammar: protocols.wire.grammar
wire.history: protocols.wire.history
wire.live: protocols.wire.live
wire.logs: protocols.wire.logs
wire.messages: protocols.wire.messages
wire.operator_times: protocols.wire.operator_times
wire.options: protocols.wire.options
wire.outbox: protocols.wire.outbox
wire.relay: protocols.wire.relay
wire.requirements: protocols.wire.requirements
wire.results: protocols.wire.results
wire.run_ids: protocols.wire.run_ids
wire.runs: protocols.wire.runs
wire.servers: protocols.wire.servers
wire.settings: protocols.wire.settings
wire.texts: protocols.wire.texts
wire.tokens: protocols.wire.tokens
wire.whole: protocols.wire.whole
worker.attempts: worker.core.attempts worker.core.step
worker.calls: worker.runner.process.seccomp
worker.code:
worker.code.aliases: worker.runner.code.aliases
worker.code.app: worker.runner.code.app
worker.code.by_value: worker.runner.code.by_value
worker.code.decorated: worker.runner.code.decorated
worker.code.env_file: worker.runner.code.env_file
worker.code.environment_cache: worker.runner.code.environment_cache
worker.code.environments: worker.runner.code.environments
worker.code.installer: worker.runner.code.installer
worker.code.labelled: worker.runner.code.labelled
worker.code.layer: worker.runner.code.layer
worker.code.loading: worker.runner.code.loading
worker.code.mistakes: worker.runner.code.mistakes
worker.code.modules: worker.runner.code.modules
worker.code.names: worker.runner.code.names
worker.code.roots: worker.runner.code.roots
worker.code.source: worker.runner.code.source
worker.code.sources: worker.runner.code.sources
worker.code.temporary: worker.runner.code.temporary
worker.code.unpacked: worker.runner.code.unpacked
worker.code.watch: worker.runner.code.watch
worker.collector: worker.server.collector
worker.confined: worker.runner.process.sandbox
worker.core.key_queues: base.key_queues
worker.departure: worker.server.departure
worker.execution: worker.server.execution worker.runner.policy worker.runner.loader worker.runner.failures
worker.fork_server: worker.runner.process.fork_server
worker.forks: worker.hosts.forks
worker.handover: worker.core.handoff
worker.interrupts: worker.runner.interrupts
worker.isolated: worker.runner.single
worker.isolation: worker.hosts.isolated worker.hosts.environment OperatorProcess=IsolatedProcess
worker.loading: worker.runner.code.loading
worker.loops: worker.runner.loops worker.hosts.local AsyncioStorage=AsyncioCalls
worker.node: worker.server.node
worker.outcomes: worker.core.reports
worker.printing: worker.runner.printing worker.server.step_log
worker.registration: worker.server.registration
worker.remote: worker.runner.engine.remote
worker.reports: worker.server.reports
worker.run_storage: worker.server.run_storage
worker.runtime:
worker.runtime.attempt: worker.hosts.connection
worker.runtime.buffered_storage: worker.server.buffered_storage
worker.runtime.calls: worker.runner.process.seccomp
worker.runtime.children: worker.runner.process.children
worker.runtime.confined: worker.runner.process.sandbox
worker.runtime.crashes: worker.runner.process.crashes
worker.runtime.engine_bundles: worker.runner.engine.bundles
worker.runtime.engine_runner: worker.runner.engine.child
worker.runtime.engine_runners: worker.runner.engine.children
worker.runtime.engines: worker.hosts.engine
worker.runtime.environments: worker.runner.code.environments
worker.runtime.execution: worker.server.execution
worker.runtime.fork_server: worker.runner.process.fork_server
worker.runtime.forks: worker.hosts.forks
worker.runtime.in_process: worker.runner.loader worker.runner.finding worker.runner.failures
worker.runtime.inspection: worker.runner.process.inspection
worker.runtime.interpreter: worker.runner.process.interpreter
worker.runtime.interrupts: worker.runner.interrupts
worker.runtime.isolated: worker.runner.single
worker.runtime.isolation: worker.hosts.isolated worker.hosts.environment OperatorProcess=IsolatedProcess
worker.runtime.lifetimes: worker.runner.lifetimes
worker.runtime.listing: worker.server.listing
worker.runtime.log_lines: worker.runner.log_lines
worker.runtime.loops: worker.runner.loops worker.hosts.local AsyncioStorage=AsyncioCalls
worker.runtime.policy: worker.runner.policy
worker.runtime.printing: worker.runner.printing worker.server.step_log
worker.runtime.remote: worker.runner.engine.remote
worker.runtime.run_storage: worker.server.run_storage
worker.runtime.runner: worker.runner.shared Runner=SharedRunner
worker.runtime.runner_messages: worker.runner.messages
worker.runtime.runner_process: worker.hosts.process worker.hosts.connection RemoteStep=Connection
worker.runtime.runner_steps: worker.runner.attempt worker.runner.pipes RunnerStep=Attempt
worker.runtime.runners: worker.hosts.shared worker.hosts.group
worker.runtime.threads: worker.runner.threads
worker.runtime.turns: worker.runner.turns
worker.server.turns: worker.runner.turns
worker.shortage: worker.server.shortage
worker.sources: worker.runner.code.sources
worker.temporary: worker.runner.code.temporary
worker.threads: worker.runner.threads
worker.timing: worker.core.timing
worker.unpacked: worker.runner.code.unpacked
"""  # noqa: E501
