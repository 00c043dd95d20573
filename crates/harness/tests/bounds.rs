//! Rules of format 8 that no invariant between tables shows.

use cairn_harness::Cluster;
use cairn_model::limits::REFUSAL_BYTES_MAX;
use cairn_model::proto::authpb::Permission;
use cairn_model::proto::etcdserverpb::{AuthRoleAddRequest, AuthRoleGrantPermissionRequest};
use cairn_model::proto::v1::command::Kind;
use cairn_model::proto::v1::*;
use cairn_state::format::NEWEST;

#[test]
fn a_refusal_quotes_a_bounded_part_of_its_command() {
    let bytes = |format| {
        Cluster::new(format)
            .execute(Kind::StopJob(StopJob { name: "é".repeat(100_000), ..Default::default() }))
            .encoded_len()
    };
    assert!(bytes(7) > 200_000);
    assert!(bytes(NEWEST) < REFUSAL_BYTES_MAX + 16);
}

#[test]
fn no_namespace_takes_all_routes() {
    let mut cluster = Cluster::new(NEWEST);
    for (name, share) in [("a", 10), ("b", 100), ("c", 100)] {
        let store_quota = Some(StoreQuota { share_percent: Some(share), ..Default::default() });
        let row = Namespace { store_quota, ..Namespace::new(name) };
        cluster.execute(Kind::ChangeAccess(ChangeAccess { change: Some(change_access::Change::CreateNamespace(row)) }));
    }
    // Deploys jobs of 25 hosts until one is refused, and returns the routes so far with the reason.
    let mut fill = |within: &str| {
        for job in 0.. {
            let hosts = Vec::from_iter((0..25).map(|number| format!("{number}.{job}.{within}.test")));
            let service = Some(Service { routes: vec![Route { hosts, ..Default::default() }], ..Default::default() });
            let task = Some(TaskSpec { command: vec!["web".into()], ..Default::default() });
            let options =
                Some(TaskOptions { ports: vec![Port { name: "http".into(), number: 0 }], ..Default::default() });
            let steps = vec![JobStep { task, options, ..Default::default() }];
            let spec = Some(JobSpec { name: format!("{within}:web{job}"), service, steps, ..Default::default() });
            if let reply::Kind::Rejection(it) = cluster.execute(Kind::PutJob(PutJob { spec, ..Default::default() })) {
                return format!("{} {}", 25 * job, cairn_state::command::reject(&it).unwrap());
            }
        }
        unreachable!()
    };
    let [small, large, last] = ["a", "b", "c"].map(&mut fill);
    assert!(small.starts_with("250 ") && small.contains("its share is 250"), "{small}");
    assert!(large.starts_with("2000 ") && large.contains("one namespace has at most 2000"), "{large}");
    assert!(last.starts_with("250 ") && last.contains("the cluster would have 2525 routes"), "{last}");
}

#[test]
fn the_workers_that_suit_the_proxy_keep_its_ports_while_it_is_enabled() {
    let mut cluster = Cluster::new(9);
    let register = |cluster: &mut Cluster, worker, label: &str| {
        let features = vec![label.into(), cairn_model::rules::task::NAMESPACES.into()];
        cluster.execute(Kind::RegisterWorker(RegisterWorker {
            worker,
            features,
            understands: 5,
            ..Default::default()
        }));
    };
    let job = |name: &str, ports: &[(&str, u32)], options: TaskOptions| {
        let ports = ports.iter().map(|(name, number)| Port { name: (*name).into(), number: *number }).collect();
        let task = Some(TaskSpec { command: vec!["web".into()], ..Default::default() });
        let steps = vec![JobStep { task, options: Some(TaskOptions { ports, ..options }), ..Default::default() }];
        let service = Some(Service { on_all_workers: true, ..Default::default() });
        JobSpec { name: name.into(), service, steps, ..Default::default() }
    };
    let nginx = job("nginx", &[("http", 80)], TaskOptions::default());
    let warnings = |cluster: &Cluster| {
        assert_eq!(cluster.findings(), [""; 0]);
        cairn_state::route::port_warnings(&cluster.view().1, &nginx).unwrap().concat()
    };
    let at_edge = LabelMatch { label: "edge".into(), values: vec!["yes".into()], ..Default::default() };
    let options = TaskOptions {
        proxy: Some(Proxy::default()),
        templates: vec![Template { name: "traefik.yml".into(), ..Default::default() }],
        scheduling: Some(Scheduling { constraints: vec![at_edge], ..Default::default() }),
        ..Default::default()
    };
    let proxy = job("cairn-proxy:traefik", &[("http", 80), ("https", 443), ("challenges", 0)], options);
    let put = Kind::PutJob(PutJob { spec: Some(proxy.clone()), ..Default::default() });
    register(&mut cluster, 2, "edge=yes");
    add_team(&mut cluster, "cairn-proxy");
    cluster.execute(put.clone());
    assert_eq!(warnings(&cluster), "");
    cluster.raise_format(NEWEST);
    assert!(warnings(&cluster).contains("on all workers"));
    register(&mut cluster, 3, "edge=no");
    assert!(warnings(&cluster).contains("on 1 of the 2 workers"));
    cluster.execute(Kind::StopJob(StopJob { name: proxy.name, ..Default::default() }));
    assert_eq!(warnings(&cluster), "");
    cluster.execute(put);
    register(&mut cluster, 3, "edge=yes");
    assert!(warnings(&cluster).contains("on all workers"));
}

/// Adds a namespace whose deployers have the service of its name.
fn add_team(cluster: &mut Cluster, name: &str) {
    let (key, end) = cairn_state::workflow::paths(name);
    let perm = Some(Permission { perm_type: 2, key: key.into(), range_end: end.into() });
    for change in [
        change_auth::Change::AddRole(AuthRoleAddRequest { name: name.into() }),
        change_auth::Change::GrantPermission(AuthRoleGrantPermissionRequest { name: name.into(), perm }),
    ] {
        cluster.execute(Kind::ChangeAuth(ChangeAuth { change: Some(change), ..Default::default() }));
    }
    let grant = NamespaceGrant {
        namespace: name.into(),
        role: name.into(),
        permissions: vec![NamespacePermission::Deploy.into()],
    };
    for change in [change_access::Change::CreateNamespace(Namespace::new(name)), change_access::Change::Grant(grant)] {
        cluster.execute(Kind::ChangeAccess(ChangeAccess { change: Some(change) }));
    }
}

/// Whether a job of team `a` becomes a deployment with this service.
fn registers(format: u32, name: &str) -> bool {
    let mut cluster = Cluster::new(format);
    add_team(&mut cluster, "a");
    add_team(&mut cluster, "b");
    let step = JobStep {
        task: Some(TaskSpec { command: vec!["serve".into()], ..Default::default() }),
        options: Some(TaskOptions { ports: vec![Port { name: "http".into(), number: 0 }], ..Default::default() }),
        ..Default::default()
    };
    let service = Some(Service { count: 1, deployment: "http".into(), ..Default::default() });
    let spec = JobSpec { name: "a:job".into(), steps: vec![step], service, ..Default::default() };
    let register = RegisterJob {
        job: spec.name.clone(),
        asked: Some(JobDeployment { program: cairn_state::service::program_of(&spec), ..Default::default() }),
        found: Some(PutDeployment {
            force: false,
            deployment: None,
            services: vec![DurableService { name: name.into(), ..Default::default() }],
        }),
        ..Default::default()
    };
    cluster.execute(Kind::PutJob(PutJob { spec: Some(spec), ..Default::default() }));
    let mut change = |change| cluster.execute(Kind::ChangeDeployment(ChangeDeployment { change: Some(change) }));
    change(change_deployment::Change::Register(register));
    let removal = change(change_deployment::Change::Remove(RemoveDeployment { id: 1, force: false }));
    !matches!(removal, reply::Kind::Rejection(Rejection { kind: Some(rejection::Kind::NotFound(_)), .. }))
}

#[test]
fn a_job_takes_no_service_name_that_only_another_team_is_granted() {
    assert_eq!(["a", "b", "free"].map(|name| registers(NEWEST, name)), [true, false, true]);
    assert!(registers(7, "b"));
}

#[test]
fn format_7_stores_no_field_that_released_members_drop() {
    let digest = |format, disconnect_ms| {
        let mut cluster = Cluster::new(format);
        let task = Some(TaskSpec { command: vec!["true".into()], ..Default::default() });
        let options = Some(TaskOptions { disconnect_ms, ..Default::default() });
        cluster.execute(Kind::SubmitWith(cairn_model::proto::v1::SubmitWith {
            spec: task.clone(),
            options: options.clone(),
            ..Default::default()
        }));
        let spec = JobSpec {
            name: "job".into(),
            steps: vec![JobStep { task, options, ..Default::default() }],
            ..Default::default()
        };
        cluster.execute(Kind::PutJob(PutJob { spec: Some(spec), ..Default::default() }));
        cluster.view().0.rows_digest
    };
    assert_eq!([7, NEWEST].map(|format| digest(format, 0) == digest(format, 1_000)), [true, false]);
}

#[test]
fn a_name_with_a_zero_byte_is_not_taken_for_another() {
    let task = Some(TaskSpec { command: vec!["true".into()], ..Default::default() });
    let spec =
        JobSpec { name: "web".into(), steps: vec![JobStep { task, ..Default::default() }], ..Default::default() };
    let mut cluster = Cluster::new(8);
    let put = cluster.execute(Kind::PutJob(PutJob { spec: Some(spec), ..Default::default() }));
    assert!(matches!(put, reply::Kind::PutJob(_)), "{put:?}");

    let restart = Kind::ControlJob(ControlJob { name: "web\0".into(), verb: control_job::Verb::Restart.into() });
    assert!(cairn_state::command::check_kind(&restart).is_err());
    // A member of version 0.4 may have put it into the log.
    let kind = Some(rejection::Kind::NotFound("job web\0".into()));
    assert_eq!(cluster.execute(restart), reply::Kind::Rejection(Rejection { kind, detail: None }));
    assert_eq!(cluster.findings(), Vec::<String>::new());

    let asked = ListEvents { job: "web\0".into(), ..Default::default() };
    assert_eq!(cairn_state::event::list(&cluster.view().1, &asked).unwrap().events, []);
}
