//! `cairn cluster`.

use cairn_jobs::worker::WorkerName;
use cairn_model::ids::{Address, NodeId};
use cairn_model::proto::v1::{self, command::Kind, reply};
use cairn_model::proto::v1::{Member, StatusReply};
use cairn_model::rules::damage::Subject;
use cairn_model::rules::member::is_server;
use cairn_model::rules::task;
use cairn_sdk::client::Client;
use clap::Subcommand;
use serde::Serialize;

use crate::units::bytes_text;
use crate::{Connection, Failure, Output, output};

#[derive(Subcommand)]
pub enum Cluster {
    /// Show what is wrong, the leader, and each member's role, health, log position and version
    #[command(after_help = "Examples:\n  cairn cluster status\n  cairn cluster status --check")]
    Status {
        /// Print only the problems, and exit with 1 if there is one
        #[arg(long)]
        check: bool,
    },
    /// Reserve a member id for a node that will join from an address
    ///
    /// This is optional, as `etcdctl member add` is here: a node can join without it.
    #[command(after_help = "Example:\n  cairn cluster add s4:7400")]
    Add {
        /// Address at which the node will be reached
        address: Address,
        /// Keep the member a learner until it is promoted
        #[arg(long)]
        standby: bool,
    },
    /// Make a standby member a voter once it has caught up
    ///
    /// Learners that joined without --standby are promoted automatically.
    #[command(after_help = "Example:\n  cairn cluster promote 4")]
    Promote {
        /// Id, name or host of the member, as `status` shows it
        id: WorkerName,
    },
    /// Remove a member or a worker permanently; its node exits
    ///
    /// Volumes on it are not deleted, but their VMs cannot start. Move them first: cairn worker drain ID --move-volumes
    #[command(after_help = "Example:\n  cairn cluster remove 3")]
    Remove {
        /// Id, name or host of the member or worker, as `status` shows it
        id: WorkerName,
    },
    /// Transfer leadership to another voter
    #[command(after_help = "Example:\n  cairn cluster transfer-leader 2")]
    TransferLeader {
        /// Id, name or host of the new leader [default: the voter with the most up-to-date log]
        id: Option<WorkerName>,
    },
    /// Rewrite the members' database files, one member at a time, to return free space
    ///
    /// Members keep serving meanwhile. Each needs disk space for a second copy of its file. The leader comes last.
    #[command(after_help = "Examples:\n  cairn cluster defragment\n  cairn cluster defragment 2")]
    Defragment {
        /// Ids, names or hosts of the members, as `status` shows them [default: all]
        ids: Vec<WorkerName>,
    },
    /// Rebuild the indexes and counters of jobs, tasks, runs and objects, and list what stays damaged
    ///
    /// Every member reads all of them, and writes wait meanwhile. Exits with 1 if something stays damaged.
    #[command(after_help = "Examples:\n  cairn cluster repair\n  cairn cluster repair --delete run/orders/17")]
    Repair {
        /// Delete a damaged job/NAME (a VM with its disk), task/ID, run/WORKFLOW/ID or object/SERVICE/KEY
        #[arg(long, value_name = "SUBJECT")]
        delete: Option<Subject>,
    },
}

#[derive(Serialize)]
struct Added<'a> {
    id: u64,
    address: &'a str,
}

#[derive(Serialize)]
struct Promoted {
    promoted: u64,
}

#[derive(Serialize)]
struct Transferred {
    leader: u64,
}

impl Cluster {
    pub(crate) async fn run(&self, connection: &Connection) -> Result<i32, Failure> {
        let client = connection.client()?;
        match (self, connection.output) {
            (Self::Status { check }, output) => return super::status::run(&client, *check, output).await,
            (Self::Add { address, standby }, output) => {
                let id = client.expect_member(address, *standby).await?;
                let document = Added { id: id.0, address: address.as_str() };
                // The leader is up; the first endpoint need not be.
                let leads = |status: &StatusReply| {
                    let rows = status.members.iter().filter_map(|row| row.member.as_ref());
                    rows.clone().find(|member| member.id == status.leader).map(|member| member.address.clone())
                };
                let leader = client.status().await.ok().as_ref().and_then(leads);
                let at = leader.unwrap_or_else(|| connection.endpoints[0].to_string());
                let join = format!("cairn start --data-dir DIR --listen {address} --join {at}");
                output::told(
                    output,
                    &document,
                    &[id.to_string()],
                    format_args!("member {id} is expected at {address}: {join}"),
                );
            }
            (Self::Promote { id }, output) => {
                let id = &id_of(&client, id).await?;
                client.promote_member(*id).await?;
                let document = Promoted { promoted: id.0 };
                output::told(output, &document, &[id.to_string()], format_args!("member {id} votes"));
            }
            (Self::Remove { id }, output) => remove(&client, id_of(&client, id).await?, output).await?,
            (Self::TransferLeader { id }, output) => {
                let leader = client
                    .transfer_leader(match id {
                        Some(id) => Some(id_of(&client, id).await?),
                        None => None,
                    })
                    .await?;
                let document = Transferred { leader: leader.0 };
                output::told(output, &document, &[leader.to_string()], format_args!("member {leader} leads"));
            }
            (Self::Repair { delete }, output) => return repair(&client, delete.as_ref(), output).await,
            (Self::Defragment { ids }, output) => {
                let ids = futures_util::future::try_join_all(ids.iter().map(|id| id_of(&client, id))).await?;
                defragment(&client, &ids, output).await?;
            }
        }
        Ok(0)
    }
}

#[derive(Serialize)]
struct Removed {
    removed: u64,
    stranded_volumes: Vec<String>,
}

pub(super) async fn remove(client: &Client, id: NodeId, output: Output) -> Result<(), Failure> {
    // Without a majority this fails, and the removal says why.
    let mut stranded = cairn_operate::volume::on_worker(client, id).await.unwrap_or_default();
    stranded.extend(super::volume::of_services_on(client, id).await.unwrap_or_default());
    let held = held_tasks(client, id).await.unwrap_or_default();
    let worker = if stranded.is_empty() { String::new() } else { crate::worker_names::title(client, id.0).await };
    let members = client.status().await.unwrap_or_default().members.into_iter().flat_map(|row| row.member);
    let servers = Vec::from_iter(members.filter(cairn_model::rules::member::is_server).map(|member| member.id));
    client.remove_member(id).await?;
    if !held.is_empty() {
        tell!("warning: these tasks may still run there, and wait for their `disconnect`: {}", held.join(", "));
        tell!("once that machine is off, end the wait with: cairn worker declare-dead {id}");
    }
    for (vm, volume) in &stranded {
        tell!("warning: the volume {volume} is on worker {worker}; {vm} cannot start until a worker has it");
    }
    if let Some((owner, _)) = stranded.first() {
        tell!("to bring them back, run `cairn reset` on that node's data directory, and start it with --join");
        tell!("if that machine is lost, restore their backups: cairn volume restore {owner}");
        tell!("without a backup, start with an empty volume: cairn volume delete --force {owner}");
    }
    if servers.len() == 3 && servers.contains(&id.0) {
        tell!("warning: two servers are left, and the loss of either stops the cluster; add a third");
    }
    let volumes: Vec<_> = stranded.into_iter().map(|(_, volume)| volume).collect();
    let document = Removed { removed: id.0, stranded_volumes: volumes };
    output::told(output, &document, &[id.to_string()], format_args!("member {id} is removed"));
    Ok(())
}

#[derive(Serialize)]
struct Defragmented {
    member: u64,
    bytes_before: u64,
    bytes_after: u64,
}

/// Defragments the members' databases, one member at a time.
async fn defragment(client: &Client, ids: &[NodeId], output: Output) -> Result<(), Failure> {
    let status = client.status().await?;
    if status.members.is_empty() {
        return Err(Failure::Refused("the endpoint is a stateless worker; name members with --endpoints".into()));
    }
    let rows = status.members.iter().filter_map(|row| row.member.as_ref());
    let mut members: Vec<&Member> = rows.filter(|member| is_server(member)).collect();
    if let Some(id) = ids.iter().find(|id| members.iter().all(|member| member.id != id.0)) {
        return Err(Failure::Refused(format!("no voter or learner has the id {id}; see `cairn cluster status`")));
    }
    members.retain(|member| ids.is_empty() || ids.contains(&NodeId(member.id)));
    members.sort_by_key(|member| member.id == status.leader);
    let (mut done, mut failure) = (Vec::new(), None);
    for member in members {
        let id = member.id;
        if output != Output::Json {
            tell!("defragmenting member {id} …");
        }
        let (before, after) = match client.defragment(member).await {
            Ok(sizes) => sizes,
            // A follower that has no room must not keep the others from making some.
            Err(error) => {
                if let Some(earlier) = failure.replace(error) {
                    tell!("warning: {earlier}");
                }
                continue;
            }
        };
        match output {
            Output::Json => done.push(Defragmented { member: id, bytes_before: before, bytes_after: after }),
            Output::Simple => output::simple(&[id, before, after].map(|number| number.to_string())),
            Output::Table => say!("member {id}: {} before, {} now", bytes_text(before), bytes_text(after)),
        }
    }
    if let Some(error) = failure {
        return Err(error.into());
    }
    if output == Output::Json {
        output::json(&done);
    }
    Ok(())
}

#[derive(Serialize)]
struct Repaired<'a> {
    corrected: u64,
    deleted: Option<String>,
    damaged: Vec<DamageView<'a>>,
}

#[derive(Serialize)]
struct DamageView<'a> {
    subject: &'a str,
    why: &'a str,
}

async fn repair(client: &Client, delete: Option<&Subject>, output: Output) -> Result<i32, Failure> {
    let request = v1::Repair { delete: delete.map(Subject::to_string).unwrap_or_default() };
    let reply::Kind::Repair(v1::RepairReply { corrected, damaged }) = client.execute(Kind::Repair(request)).await?
    else {
        return Err(Failure::Refused("the member's answer is not that of a repair".into()));
    };
    match output {
        Output::Json => {
            let damaged = damaged.iter().map(|it| DamageView { subject: &it.subject, why: &it.why }).collect();
            output::json(&Repaired { corrected, deleted: delete.map(Subject::to_string), damaged });
        }
        Output::Simple => damaged.iter().for_each(|it| output::simple(&[&it.subject, &it.why])),
        Output::Table => {
            delete.iter().for_each(|subject| say!("{subject} is deleted"));
            say!("rows and counters corrected: {corrected}");
            damaged.iter().for_each(|it| say!("{} is damaged: {}", it.subject, it.why));
            say!(
                "{}",
                if damaged.is_empty() {
                    "nothing is damaged"
                } else {
                    "to delete one: cairn cluster repair --delete SUBJECT"
                }
            );
        }
    }
    Ok((!damaged.is_empty()).into())
}

/// A server that runs no tasks has no name, so the host of its address stands for it, unless a worker is called so.
async fn id_of(client: &Client, name: &WorkerName) -> Result<NodeId, Failure> {
    let found = crate::worker_names::id_of(client, name).await;
    let (WorkerName::Name(host), Err(Failure::Refused(_))) = (name, &found) else { return found };
    let members: Vec<Member> = client.status().await?.members.into_iter().filter_map(|row| row.member).collect();
    let is_member = |id| members.iter().any(|member| member.id == id && member.role() != v1::MemberRole::Removed);
    if client.list_workers().await?.iter().any(|it| cairn_jobs::worker::name(it) == Some(host) && is_member(it.id)) {
        return found;
    }
    let is_there =
        |member: &&Member| is_server(member) && member.address.rsplit_once(':').is_some_and(|(own, _)| own == host);
    match Vec::from_iter(members.iter().filter(is_there))[..] {
        [one] => Ok(NodeId(one.id)),
        [] => Err(Failure::Refused(format!(
            "there is no worker {host}, and no server on such a host; see: cairn cluster status"
        ))),
        [one, other, ..] => {
            Err(Failure::Refused(format!("members {} and {} are both on {host}; use an id", one.id, other.id)))
        }
    }
}

/// The names of the tasks with `disconnect` on a worker.
pub(super) async fn held_tasks(client: &Client, id: NodeId) -> Result<Vec<String>, Failure> {
    let mut tasks = crate::task::list(&client.in_namespace("")).await?;
    tasks.retain(|it| !task::disconnect(it).is_zero() && task::current(it).is_some_and(|it| it.worker == id.0));
    Ok(tasks.iter().map(|it| task::name(it).to_owned()).collect())
}
