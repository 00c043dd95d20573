//! Client calls for tasks, workers, VMs and blobs.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use cairn_model::headers::NO_SPACE;
use cairn_model::ids::{NodeId, TaskId};
use cairn_model::limits::MESSAGE_BYTES_MAX;
use cairn_model::proto::v1::FindFileReply;
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::exec_client::ExecClient;
use cairn_model::proto::v1::files_client::FilesClient;
use cairn_model::proto::v1::get_task::By;
use cairn_model::proto::v1::tasks_client::TasksClient;
use cairn_model::proto::v1::{
    ExecInput, ExecOutput, ExecStart, FetchFile, File, FilePiece, FindFile, GetTask, GetTaskReply, ListTasks,
    ListTasksReply, ListWorkers, OutputPiece, OutputRequest, SetWorkerStatus, Snapshot, SnapshotsRequest, StopTask,
    SubmitTask, SubmitTaskReply, SubmitWith, Task, TaskPhase, TaskSpec, TypeRequest, Worker, WorkerStatus, query_reply,
    query_request, reply,
};
use cairn_model::rules::task::is_ended;
use futures_util::{StreamExt as _, stream};
use tokio::sync::mpsc;
use tonic::{Code, Request, Status, Streaming};

use super::{Client, ClientError, Failure, failure, unexpected};

/// The interval at which a task's phase is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The timeout of a blob upload or a VM snapshot operation.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(3_600);

/// A finished task, with as much of its last attempt's output as the worker retains.
#[derive(Clone, Debug)]
pub struct EndedTask {
    /// The task: its phase, its attempts, how they ended.
    pub task: Task,
    /// The captured standard output.
    pub stdout: Vec<u8>,
    /// The captured standard error.
    pub stderr: Vec<u8>,
}

impl EndedTask {
    /// Whether the task's program exited with status 0.
    pub fn has_succeeded(&self) -> bool {
        self.task.phase() == TaskPhase::Succeeded
    }
}

impl Client {
    /// Submits a task. On return the task is durable on a quorum, and runs to its end despite node failures. If a live
    /// task has the same name and specification, returns that task.
    ///
    /// # Errors
    /// See [`ClientError`]; a conflict if a live task of that name has another specification.
    pub async fn submit_task(&self, spec: TaskSpec) -> Result<SubmitTaskReply, ClientError> {
        match self.execute(Kind::SubmitTask(SubmitTask { spec: Some(spec) })).await? {
            reply::Kind::SubmitTask(reply) => Ok(reply),
            other => Err(unexpected(&other)),
        }
    }

    /// Submits a task with options, standard input, or an idempotency key.
    ///
    /// # Errors
    /// See [`ClientError`]. `Invalid` while any member runs a version that does not support these.
    pub async fn submit_with(&self, submission: SubmitWith) -> Result<SubmitTaskReply, ClientError> {
        let submit = Kind::SubmitWith(submission);
        self.check_understood(&submit).await?;
        match self.execute(submit).await? {
            reply::Kind::SubmitTask(reply) => Ok(reply),
            other => Err(unexpected(&other)),
        }
    }

    /// Submits a task and waits until it ends. Dropping the future does not stop the task.
    ///
    /// ```no_run
    /// # async fn example(client: cairn_sdk::client::Client) -> Result<(), cairn_sdk::client::ClientError> {
    /// use cairn_sdk::proto::v1::TaskSpec;
    ///
    /// let ended = client.run_task(TaskSpec { command: vec!["date".into()], ..TaskSpec::default() }).await?;
    /// assert!(ended.has_succeeded());
    /// println!("{}", String::from_utf8_lossy(&ended.stdout));
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn run_task(&self, spec: TaskSpec) -> Result<EndedTask, ClientError> {
        let id = self.submit_task(spec).await?.id;
        let task = loop {
            let found = match self.get_task(By::Id(id)).await {
                // A failed read does not affect the task, so keep polling.
                Err(ClientError::Unavailable(_)) => None,
                reply => Some(reply?.found.ok_or_else(|| ClientError::Invalid(format!("task {id} was deleted")))?),
            };
            match found {
                Some(task) if is_ended(&task) => break task,
                _ => self.pause(POLL_INTERVAL).await,
            }
        };
        let (mut stdout, mut stderr) = (Vec::new(), Vec::new());
        if let Some(token) = task.attempts.last().map(|attempt| attempt.token) {
            let request = OutputRequest { task: id, token, ..OutputRequest::default() };
            let mut pieces = self.output(request).await?;
            let failed = |status: tonic::Status| ClientError::Unavailable(status.message().into());
            while let Some(piece) = pieces.message().await.map_err(failed)? {
                for record in piece.records {
                    if record.stderr { &mut stderr } else { &mut stdout }.extend_from_slice(&record.data);
                }
            }
        }
        Ok(EndedTask { task, stdout, stderr })
    }

    /// Requests that a task stop, and returns its phase. A running task stops asynchronously.
    ///
    /// # Errors
    /// See [`ClientError`]; not found if there is no such task.
    pub async fn stop_task(&self, id: TaskId) -> Result<TaskPhase, ClientError> {
        match self.execute(Kind::StopTask(StopTask { id: id.0 })).await? {
            reply::Kind::StopTask(reply) => Ok(reply.phase()),
            other => Err(unexpected(&other)),
        }
    }

    /// Reads a task by id, or the latest task with a name, linearizably. For a waiting task, includes the reason.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn get_task(&self, by: By) -> Result<GetTaskReply, ClientError> {
        self.task_reply(GetTask { by: Some(by), explain: false }).await
    }

    /// Like [`Self::get_task`], with the scheduler's choice: the best workers with their scores, or the victims. In a
    /// large cluster this costs the member more.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn explain_task(&self, by: By) -> Result<GetTaskReply, ClientError> {
        self.task_reply(GetTask { by: Some(by), explain: true }).await
    }

    async fn task_reply(&self, get: GetTask) -> Result<GetTaskReply, ClientError> {
        match self.query(query_request::Kind::GetTask(get)).await? {
            query_reply::Kind::GetTask(reply) => Ok(reply),
            other => Err(unexpected(&other)),
        }
    }

    /// Lists one page of the tasks that follow `after`, in id order, linearizably.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn list_tasks(&self, after: TaskId) -> Result<ListTasksReply, ClientError> {
        match self.query(query_request::Kind::ListTasks(ListTasks { after: after.0, limit: 0 })).await? {
            query_reply::Kind::ListTasks(reply) => Ok(reply),
            other => Err(unexpected(&other)),
        }
    }

    /// Lists the workers, linearizably.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn list_workers(&self) -> Result<Vec<Worker>, ClientError> {
        match self.query(query_request::Kind::ListWorkers(ListWorkers {})).await? {
            query_reply::Kind::ListWorkers(reply) => Ok(reply.workers),
            other => Err(unexpected(&other)),
        }
    }

    /// Sets a worker's status, which determines whether it accepts new tasks.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn set_worker_status(&self, id: NodeId, status: WorkerStatus) -> Result<(), ClientError> {
        let set = SetWorkerStatus { worker: id.0, status: status.into(), wish: true, ..Default::default() };
        match self.execute(Kind::SetWorkerStatus(set)).await? {
            reply::Kind::SetWorkerStatus(_) => Ok(()),
            other => Err(unexpected(&other)),
        }
    }

    /// Drains a worker, and has the cluster move its volumes to others, one at a time, until it is resumed.
    /// [`Self::list_volumes`] shows how far that is.
    ///
    /// # Errors
    /// See [`ClientError`]. `Invalid` before the cluster has reached format 8.
    pub async fn drain_with_volumes(&self, id: NodeId) -> Result<(), ClientError> {
        let status = WorkerStatus::Draining.into();
        let set = SetWorkerStatus { worker: id.0, status, wish: true, moves_volumes: true, ..Default::default() };
        self.check_understood(&Kind::SetWorkerStatus(set)).await?;
        self.execute(Kind::SetWorkerStatus(set)).await.map(drop)
    }

    /// Sends keystrokes to a VM's console.
    ///
    /// # Errors
    /// See [`ClientError`]. `Invalid` if the VM is not running.
    pub async fn type_keys(&self, request: TypeRequest) -> Result<(), ClientError> {
        let typed = self.attempts(|channel, _| {
            let request = request.clone();
            Box::pin(async move { TasksClient::new(channel).r#type(Request::new(request)).await })
        });
        typed.await.map(|_| ()).map_err(ClientError::of_read)
    }

    /// Performs a snapshot operation on a VM, and returns the VM's snapshots afterwards. Times out after one hour.
    ///
    /// The call bypasses the log, so it is not repeated once it may have arrived. Prefer [`Self::order_volume`].
    ///
    /// # Errors
    /// See [`ClientError`]. `Invalid` if the VM is not running or the operation failed.
    pub async fn snapshots(&self, request: SnapshotsRequest) -> Result<Vec<Snapshot>, ClientError> {
        let client = self.with_timeout(TRANSFER_TIMEOUT).with_attempt_timeout(TRANSFER_TIMEOUT);
        let is_sent = Arc::new(AtomicBool::new(false));
        let done = client.attempts(|channel, _| {
            let (request, is_sent) = (request.clone(), is_sent.clone());
            Box::pin(async move {
                if is_sent.load(Ordering::Relaxed) {
                    return Err(Status::failed_precondition("the connection broke during the order"));
                }
                let is_change = request.order.is_some();
                let reply = TasksClient::new(channel).snapshots(Request::new(request)).await;
                let is_unknown = |status: &Status| matches!(failure(status.clone()), Failure::Unknown(_));
                is_sent.store(is_change && reply.as_ref().is_err_and(is_unknown), Ordering::Relaxed);
                reply
            })
        });
        done.await.map(|reply| reply.snapshots)
    }

    /// Whether a majority of the servers has the blob with this SHA-256 hash.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn has_file(&self, hash: &str) -> Result<bool, ClientError> {
        Ok(self.find_file(hash).await?.found)
    }

    #[doc(hidden)]
    pub async fn find_file(&self, hash: &str) -> Result<FindFileReply, ClientError> {
        self.ask_for_file(FindFile { hash: hash.into(), fetch: None }).await
    }

    /// Has a majority of the servers fetch a blob from any that has it. False if that fails.
    #[doc(hidden)]
    pub async fn restore_file(&self, file: &File) -> Result<bool, ClientError> {
        let restore = FindFile { hash: file.hash.clone(), fetch: Some(file.clone()) };
        Ok(self.has_file(&file.hash).await? || self.ask_for_file(restore).await.is_ok_and(|reply| reply.found))
    }

    /// Downloads a blob, which needs the role root. `None` if no server has it.
    #[doc(hidden)]
    pub async fn fetch_file(&self, file: &File) -> Result<Option<Streaming<FilePiece>>, ClientError> {
        let fetch = || {
            self.attempts(|channel, _| {
                let request = FetchFile { hash: file.hash.clone() };
                Box::pin(async move {
                    match FilesClient::new(channel).fetch(request).await {
                        Err(status) if status.code() == Code::NotFound => Ok(tonic::Response::new(None)),
                        fetched => fetched.map(|response| response.map(Some)),
                    }
                })
            })
        };
        if let found @ Some(_) = fetch().await.map_err(ClientError::of_read)? {
            return Ok(found);
        }
        // This makes the server get it from another.
        self.with_timeout(TRANSFER_TIMEOUT).with_attempt_timeout(TRANSFER_TIMEOUT).restore_file(file).await?;
        fetch().await.map_err(ClientError::of_read)
    }

    async fn ask_for_file(&self, asked: FindFile) -> Result<FindFileReply, ClientError> {
        let found = self.attempts(|channel, _| {
            let request = Request::new(asked.clone());
            Box::pin(async move { FilesClient::new(channel).find(request).await })
        });
        found.await.map_err(ClientError::of_read)
    }

    /// Uploads a blob to a majority of the servers, from which workers fetch it. `pieces` is called for each attempt,
    /// and must start
    /// from the beginning. Times out after one hour.
    ///
    /// # Errors
    /// See [`ClientError`]. `Invalid` if `pieces` yields a read error, or other bytes than `file` names.
    pub async fn send_file<I>(&self, file: &File, pieces: impl Fn() -> I + Send + Sync) -> Result<(), ClientError>
    where
        I: Iterator<Item = std::io::Result<Bytes>> + Send + 'static,
    {
        let failed = Arc::new(Mutex::new(None));
        let untried = Arc::new(AtomicUsize::new(self.endpoints.len()));
        // A transfer may take long, but refusals are retried only for the usual timeout.
        let give_up_at = Arc::new(std::sync::OnceLock::new());
        let client = self.with_timeout(TRANSFER_TIMEOUT).with_attempt_timeout(TRANSFER_TIMEOUT);
        let sent = client.attempts(|channel, _| {
            let (named, failed) = (file.clone(), failed.clone());
            let first = std::iter::once(FilePiece { file: Some(named), data: Bytes::new() });
            let rest = pieces().map_while(move |piece| match piece {
                Ok(data) => Some(FilePiece { file: None, data }),
                Err(error) => {
                    *failed.lock().expect("no code panics while it holds the error") = Some(error.to_string());
                    None
                }
            });
            let request = Request::new(stream::iter(first.chain(rest)));
            let (clock, give_up_at, timeout) = (self.io.clock.clone(), give_up_at.clone(), self.timeout);
            let untried = untried.clone();
            let finalise = move |status: Status| match status.code() {
                _ if status.metadata().contains_key(NO_SPACE) && untried.fetch_sub(1, Ordering::Relaxed) <= 1 => {
                    Status::failed_precondition(status.message())
                }
                _ if *give_up_at.get_or_init(|| clock.now() + timeout) < clock.now() => {
                    Status::failed_precondition(status.message())
                }
                // Another attempt would read the same bytes.
                Code::DataLoss => Status::invalid_argument(format!("{}; has it changed meanwhile?", status.message())),
                _ => status,
            };
            Box::pin(async move { FilesClient::new(channel).send(request).await.map_err(finalise) })
        });
        let sent = sent.await.map(|_| ()).map_err(ClientError::of_read);
        match failed.lock().expect("no code panics while it holds the error").take() {
            Some(why) => Err(ClientError::Invalid(why)),
            None => sent,
        }
    }

    /// Runs a command as part of a running attempt. Returns a sender for its input and a stream of its output, whose
    /// last message has the exit. Dropping both kills the command.
    ///
    /// # Errors
    /// See [`ClientError`]. `Invalid` if the task has no such attempt. Errors of the worker arrive in the stream.
    pub async fn exec(
        &self,
        start: ExecStart,
    ) -> Result<(mpsc::Sender<ExecInput>, Streaming<ExecOutput>), ClientError> {
        let opened = self.attempts(|channel, _| {
            let first = ExecInput { start: Some(start.clone()), ..ExecInput::default() };
            let (input, mut queued) = mpsc::channel(1);
            let messages = stream::iter([first]).chain(stream::poll_fn(move |context| queued.poll_recv(context)));
            Box::pin(async move { Ok(ExecClient::new(channel).run(messages).await?.map(|output| (input, output))) })
        });
        let (input, output) = opened.await.map_err(ClientError::of_read)?;
        // The command starts with the second message, so a call that was repeated above has not run it twice.
        let _ = input.send(ExecInput::default()).await;
        Ok((input, output))
    }

    /// Streams an attempt's output. The output is complete only if the last piece says so.
    ///
    /// # Errors
    /// See [`ClientError`]. `Invalid` if the output is not retained.
    pub async fn output(&self, request: OutputRequest) -> Result<Streaming<OutputPiece>, ClientError> {
        self.attempts(|channel, _| {
            let mut client = TasksClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
            Box::pin(async move { client.output(Request::new(request)).await })
        })
        .await
        .map_err(ClientError::of_read)
    }
}
