//! A node restored from an etcd snapshot behaves like the etcd server that it came from.

use super::*;

#[test]
fn a_restored_node_answers_as_its_etcd_does() {
    let dir = tempfile::tempdir().unwrap();
    let etcd = Etcd::start(dir.path());
    let runtime = runtime();
    let _entered = runtime.enter();
    let mut runner = TestRunner::new_with_rng(Config::default(), TestRng::from_seed(RngAlgorithm::ChaCha, &[9; 32]));
    let mut requests =
        std::iter::repeat_with(|| asked().new_tree(&mut runner).unwrap().current()).filter(|it| !is_deadly(it));
    let mut theirs = connect(&etcd.address);
    for (number, asked) in requests.by_ref().take(4_000).enumerate() {
        // Later compactions would leave little history.
        if number < 1_000 || !matches!(asked, Asked::Compact(_)) {
            let _ = runtime.block_on(ask(&mut theirs, asked));
        }
    }
    let [file, data] = ["snapshot", "n1"].map(|name| dir.path().join(name).display().to_string());
    assert!(etcdctl(&etcd.address, &["snapshot", "save", &file]).status.success());
    let restored = running::run(&["snapshot", "restore", &file, "--data-dir", &data]);
    assert!(restored.status.success(), "{restored:?}");
    let node = Running::member(dir.path(), "n1", "127.0.0.1:0", &[]);
    let mut ours = connect(&node.address);
    let mut compare = |asked: Asked| {
        let expected = runtime.block_on(ask(&mut theirs, asked.clone()));
        assert_eq!(runtime.block_on(ask(&mut ours, asked.clone())), expected, "{asked:?}");
        expected
    };

    let all =
        |revision| RangeRequest { key: vec![0].into(), range_end: vec![0].into(), revision, ..RangeRequest::default() };
    let readable: Vec<i64> =
        (1..1_000).filter(|at| compare(Asked::Alone(Request::RequestRange(all(*at)))).is_ok()).collect();
    assert!(readable.len() > 100 && readable[0] > 1, "{readable:?}");
    requests
        .take(500)
        .filter(|it| !matches!(it, Asked::Compact(_) | Asked::TimeToLive(_)))
        .for_each(|asked| drop(compare(asked)));

    // A watch resumes in etcd's history, and goes on in the node's.
    compare(Asked::Alone(Request::RequestPut(PutRequest { key: "end".into(), ..PutRequest::default() }))).unwrap();
    compare(Asked::Alone(Request::RequestDeleteRange(DeleteRangeRequest {
        key: "end".into(),
        ..DeleteRangeRequest::default()
    })))
    .unwrap();
    let RangeRequest { key, range_end, .. } = all(0);
    let create = [WatchCreateRequest {
        key,
        range_end,
        start_revision: readable[1],
        prev_kv: true,
        ..WatchCreateRequest::default()
    }];
    let stories = [&etcd.address, &node.address].map(|address| runtime.block_on(watch(address, &create)));
    assert!(stories[0] == stories[1] && stories[0].values().all(|story| story.events.len() > 100));
}
