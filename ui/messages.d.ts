// The messages of proto/ as JSON, as far as the page reads them. Fields with their default value are absent, numbers of 64 bits are
// text, and bytes are base64.

interface Member {
  id: string;
  address: string;
  role: string;
}
interface Status {
  id: string;
  cluster_id: string;
  role: string;
  version: string;
  format?: number;
  leader?: string;
  term?: string;
  commit_index?: string;
  applied_index?: string;
  keys_bytes?: string;
  cluster_time_ms?: string;
  keys_quota: string;
  members?: { member: Member }[];
}
interface Traffic {
  per_second?: number;
  p50_micros?: number;
  p99_micros?: number;
}
interface Sample {
  at_ms: string;
  writes: Traffic;
  reads: Traffic;
}
interface LeaderChange {
  at_ms: string;
  term: string;
  leader: string;
  before?: string;
  reason: string;
}
interface MemberReport {
  status: Status;
  disk_free_bytes?: string;
  samples?: Sample[];
  leader_changes?: LeaderChange[];
}
interface Overview {
  reports: MemberReport[];
  problems?: Problem[];
  tallies: { subject: string; count?: string; problems?: string }[];
  viewer: { user?: string; is_root?: boolean; views_all?: boolean; deploys_in?: string[] };
}
interface Problem {
  kind: string;
  is_critical?: boolean;
  subject: string;
  name?: string;
  instance?: string;
  text?: string;
  id: string;
  since_ms?: string;
  impact: string;
  effect: string;
  cause: string;
  remedy: string;
  caused_by?: string;
  deploy?: { job: string; version: string; at_ms?: string };
}
interface Deploy {
  id: string;
  author?: string;
  note?: string;
  folder?: string;
  change?: { job: string; version?: string; changed?: boolean; goal?: string };
  state: string;
  result?: string;
  began_ms?: string;
  ended_ms?: string;
  superseded_by?: string;
}

interface Resources {
  cpu_milli?: string;
  memory_bytes?: string;
  disk_bytes?: string;
}
interface WorkerRow {
  id: string;
  status: string;
  capacity?: Resources;
  used?: Resources;
  features?: string[];
  drain_wanted?: boolean;
  lease_ms?: string;
  counted?: { name: string; count: number }[];
  taken?: { name: string; numbers?: number[] }[];
}
interface Reading {
  cpu_ms?: string;
  memory_bytes?: string;
}
interface WorkerReading extends Reading {
  worker: string;
  error?: string;
  at_ms?: string;
  cpus?: number;
  memory_total_bytes?: string;
  attempts?: (Reading & { token: string })[];
}
interface RouteStatus {
  claim: { host: string; job: string; is_plain?: boolean; certificate?: string };
  url: string;
  healthy?: number;
  wanted?: number;
  expires_ms?: string;
  problem?: string;
}

interface Network {
  spec: { name: string; range: string; namespace?: string; reserved?: string[]; dns?: string[] };
  allocations?: { address: number; job?: string; worker?: string; lost_on?: string }[];
  endpoints?: { address: number; task: string; worker?: string; held_until_ms?: string }[];
  services?: { address: number; name: string }[];
}
interface StoredFile {
  hash: string;
  name?: string;
}
interface Package {
  artifacts?: { file: StoredFile }[];
  image?: { layers?: StoredFile[] };
  wasm?: { file: StoredFile };
}

interface Guest {
  cpu: number;
  memory_bytes: string;
  disk_bytes?: string;
  image?: { name?: string };
  network?: string;
  kernel?: { name?: string };
}
interface JobSpec {
  name: string;
  folder?: string;
  schedule?: string;
  timezone?: string;
  service?: { count?: number; on_all_workers?: boolean; update?: { canary?: number } };
  steps: { options?: { guest?: Guest; package?: Package } }[];
}
interface Job {
  name: string;
  version: string;
  good_version?: string;
  gone_back_from?: string;
  stopped?: boolean;
  paused?: boolean;
  status?: { wanted?: number };
  suspended?: boolean;
  rollout?: { is_promoted?: boolean; is_cold?: boolean };
  home?: string;
}
interface Volume {
  name: string;
  job: string;
  place?: number;
  home?: string;
  generation?: string;
  is_made?: boolean;
  is_deleted?: boolean;
  attempt?: string;
  is_replaced?: boolean;
  backup?: { stored_ms?: string; failed_task?: string };
  takes_orders?: boolean;
  orders?: { verb: string; progress?: { done_bytes?: string; total_bytes?: string; trouble?: string } }[];
  manifest?: { used_bytes?: string; disk_bytes?: string; suspended?: string; revert?: { disk_only?: boolean } };
}
interface JobRun {
  run: string;
  phase: string;
  began_ms?: string;
  ended_ms?: string;
  steps: { name?: string; task?: string; phase?: string; skipped?: boolean; workflow_run?: string }[];
}
interface JobSummary {
  job: Job;
  spec: JobSpec;
  run?: JobRun;
  healthy?: number;
  service_state?: string;
}
interface JobVersion {
  version: string;
  spec: JobSpec;
  why?: string;
  put_ms?: string;
  was_good?: boolean;
}
interface Instance {
  place?: number;
  version: string;
  healthy?: boolean;
  silent?: boolean;
  retired_ms?: string;
  trouble?: string;
  vm?: { state?: string; cause?: string };
  ports?: { name: string; number: number }[];
}
interface Attempt {
  token: string;
  worker: string;
  started_at_ms?: string;
  ended_at_ms?: string;
  exit?: { reason: string; signal?: number; code?: number; message?: string };
}
interface Task {
  id: string;
  spec: { name: string; command?: string[]; resources?: Resources };
  submitted_at_ms?: string;
  phase: string;
  job?: string;
  stop_wanted?: boolean;
  failures?: number;
  losses?: number;
  attempts?: Attempt[];
  instance?: Instance;
}
interface Decision {
  workflow?: string;
  run?: string;
  number: string;
  at_ms?: string;
  kind: string;
  job?: string;
  task?: string;
  worker?: string;
  text: string;
}
interface LogsPiece {
  token: string;
  error?: string;
  piece?: { next?: string; ended?: boolean; records?: { stderr?: boolean; data?: string; at_s?: number }[] };
}

interface RunName {
  workflow: string;
  id: string;
}
interface Run extends RunName {
  number: string;
  is_queued?: boolean;
  state: string;
  version?: number;
  entries?: string;
  waits_for?: string;
  blocked?: string;
  waits_since_ms?: string;
  trouble?: string;
  started_at_ms?: string;
  ended_at_ms?: string;
  cancelled?: boolean;
  resets?: number;
  timers?: { due_ms: string; began_ms?: string }[];
  pending?: (RunEntry & { began_ms?: string; retry_at_ms?: string; task?: string })[];
  invocation?: {
    key?: string;
    handler?: string;
    is_deployed?: boolean;
    stage?: string;
    failures?: number;
    stack_trace?: string;
  };
  unread_signals?: { name: string; count: string }[];
  parent?: { name: RunName };
}
interface RunEntry {
  kind: string;
  name?: string;
  value?: string;
  error?: string;
  at_ms?: string;
  attempts?: number;
  call?: string;
  answer?: string;
  took_ms?: string;
}
interface ListedDeployment {
  deployment: { id: number; url?: string; job?: string; sdk?: string };
  current?: string[];
  runs?: string;
}
interface Application {
  name: string;
  version?: string;
  state: string;
  reason?: string;
  dependencies?: string[];
  checks?: { name: string; failure?: string }[];
}
interface ActorNode {
  name: string;
  address: string;
  unreachable?: string;
  troubles?: string[];
  uptime_ms?: string;
  actors?: string;
  activations?: string;
  dead_letters?: string;
  memory_bytes?: string;
  applications?: Application[];
}
interface Actor {
  name: string;
  type?: string;
  supervisor?: string;
  order?: string;
  is_running?: boolean;
  queued?: string;
  capacity?: string;
  handled?: string;
  restarts?: string;
  last_exit?: string;
  busy_ms?: string;
  awaited_names?: string[];
}
interface Tuple {
  id: string;
  fields?: Record<string, unknown>[];
  expires_ms?: string;
  held_until_ms?: string;
  deliveries?: string;
}
interface KeyValue {
  key: string;
  value?: string;
  create_revision: string;
  mod_revision: string;
  version: string;
  lease?: string;
}
interface Keys {
  header: { revision: string };
  kvs?: KeyValue[];
  more?: boolean;
  count?: string;
}

/** The answer to each kind of query. */
interface Answers {
  list_jobs: { jobs?: JobSummary[]; more?: boolean };
  get_job: {
    job?: Job;
    versions?: JobVersion[];
    runs?: JobRun[];
    instances?: Task[];
    volume?: Volume;
    next_ms?: string;
    service_state?: string;
  };
  get_task: { found?: Task; waiting_for?: string; workers?: { worker: string; lacks?: string; help?: string }[] };
  list_events: { events?: Decision[] };
  list_deploys: { deploys?: Deploy[] };
  list_problem_changes: { changes?: { problem: Problem; event?: string; at_ms?: string }[] };
  list_workers: { workers?: WorkerRow[] };
  list_volumes: {
    volumes?: Volume[];
    copies?: { worker: string; copy: { name: string; generation?: string; role?: string } }[];
  };
  list_routes: { routes?: RouteStatus[]; proxies?: number };
  list_networks: { networks?: Network[] };
  list_deployments: { deployments?: ListedDeployment[]; has_more?: boolean };
  list_tuple_spaces: { spaces?: { name: string; count: string; bytes?: string }[] };
  get_object: {
    state?: { name?: string; value?: string }[];
    next?: string;
    queue?: string[];
    queued?: string;
    promises?: string[];
  };
  browse: {
    tasks?: Task[];
    runs?: Run[];
    objects?: { service: string; key?: string; entries?: string; bytes?: string }[];
    tuples?: Tuple[];
    states?: { state?: string; count: string }[];
    next?: string;
  };
  get_run: { run?: Run; entries?: RunEntry[]; host?: string; may_change?: boolean };
}

/** What an element can contain. Text always stays text. */
type Content = Node | string | number | false | undefined | Content[];
/** The parameters of the page's address. */
type Params = Record<string, string | undefined>;
/** What a page shows, and the tasks whose output stands below it. */
interface Shown {
  title: string;
  body: Content;
  logs?: Task[];
}
type Page = (params: Params, overview: Overview) => Promise<Shown>;
