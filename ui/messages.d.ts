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
  leader?: string;
  term?: string;
  commit_index?: string;
  applied_index?: string;
  keys_bytes?: string;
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
  troubles?: string[];
}

interface Guest {
  cpu: number;
  memory_bytes: string;
  disk_bytes?: string;
  image?: { name?: string };
  kernel?: { name?: string };
}
interface JobSpec {
  name: string;
  schedule?: string;
  timezone?: string;
  service?: { count?: number; on_all_workers?: boolean };
  steps: { options?: { guest?: Guest } }[];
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
  home?: string;
}
interface Volume {
  attempt?: string;
  takes_orders?: boolean;
  orders?: { verb: string }[];
  manifest?: { suspended?: string; revert?: { disk_only?: boolean } };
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
}
interface JobVersion {
  version: string;
  spec: JobSpec;
  why?: string;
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
  exit?: { reason: string; code?: number; message?: string };
}
interface Task {
  id: string;
  spec: { name: string };
  phase: string;
  job?: string;
  stop_wanted?: boolean;
  failures?: number;
  losses?: number;
  attempts?: Attempt[];
  instance?: Instance;
}
interface Decision {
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
  piece?: { next?: string; ended?: boolean; records?: { stderr?: boolean; data?: string }[] };
}

interface RunName {
  workflow: string;
  id: string;
}
interface Run extends RunName {
  state: string;
  version?: number;
  entries?: string;
  waits_for?: string;
  blocked?: string;
  waits_since_ms?: string;
  trouble?: string;
  started_at_ms?: string;
  timers?: { due_ms: string }[];
  children?: RunName[];
  parent?: { name: RunName };
}
interface RunEntry {
  kind: string;
  name?: string;
  value?: string;
  error?: string;
  at_ms?: string;
  attempts?: number;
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
  get_job: { job?: Job; versions?: JobVersion[]; runs?: JobRun[]; instances?: Task[]; volume?: Volume };
  get_task: { found?: Task; waiting_for?: string; workers?: { worker: string; lacks?: string; help?: string }[] };
  list_events: { events?: Decision[] };
  list_runs: { runs?: Run[]; next?: RunName };
  get_run: { run?: Run; entries?: RunEntry[]; host?: string };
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
