//! A pipeline that deploys with curl alone. `tests/http/run` generates requests from the API's description.

use super::secured::{CLUSTER_TOKEN, Secured};
use super::*;

#[test]
fn a_pipeline_deploys_and_reads_the_failure_of_a_bad_version() {
    let cluster = Secured::start(&[]);
    let call = |line: &str, body: &str, status: &str| -> Value {
        let (method, path) = line.split_once(' ').unwrap();
        let url = format!("http://{}/v1/{path}", cluster.server.address);
        let options = ["-s", "--noproxy", "*", "-w", "%{http_code}", "--oauth2-bearer", CLUSTER_TOKEN];
        let answer = text(
            &Command::new("curl").args(options).args(["-X", method, "--data-raw", body, &url]).output().unwrap().stdout,
        );
        serde_json::from_str(answer.strip_suffix(status).unwrap_or_else(|| panic!("{line}: {answer}"))).unwrap()
    };
    let upload = "PUT blobs/2cf24dba5fb0a30e26e83b2ac5b9e29e1b161e5c1fa7425e73043362938b9824?name=greeting";
    call(upload, "other", "400");
    let blob = &call(upload, "hello", "200")["path"];
    let service = |script: &str| {
        format!("run = 'always'\nartifacts = [{blob}]\ncommand = ['sh', '-c', '{script}']\nupdate.min_healthy = '2s'")
    };
    call("PUT jobs/web", &service("").replace("2cf2", "0000"), "409");
    call("PUT jobs/web", &(service("") + "\ntemplate.a.text = '{% if'"), "400");
    call("PUT jobs/web?wait=60", &service("cat greeting; exec sleep 600"), "200");
    assert_eq!(call("GET jobs/web/logs", "", "200")["attempts"][0]["lines"][0]["text"], "hello");
    let file = call("GET jobs/web", "", "200").to_string();
    assert_eq!(call("PUT jobs/web", &file, "200")["changed"], false);
    call("PUT jobs/web?replaces=7", &file, "409");
    call("PUT jobs/other", &file, "400");
    let failed = call("PUT jobs/web?wait=90&var=code=7", &service("echo one; echo broken; exit {var:code}"), "422");
    assert!(failed["error"].as_str().unwrap().contains("status 7"), "{failed}");
    assert_eq!(call("GET jobs/web/logs?previous=true&tail=1", "", "200")["attempts"][0]["lines"][0]["text"], "broken");
    assert_eq!(cluster.root().does("job logs web --previous --tail 1").trim(), "web/0 | broken");
    call("POST jobs/web/scale?count=2&wait=60", "", "200");
    assert_eq!(call("GET jobs/web/status", "", "200")["healthy"], 2);
    call("DELETE jobs/web", "", "200");
    until("web is gone", || call("GET jobs", "", "200")["jobs"][0].is_null());

    for _ in 0..2 {
        assert_eq!(call("PUT jobs/once?wait=60", r#"{"command": ["true"]}"#, "200")["run"], 1);
    }
}

#[test]
fn a_key_makes_a_change_safe_to_repeat_and_its_deploy_can_be_awaited() {
    let cluster = Secured::start(&[]);
    let call = |line: &str, headers: &str, body: &str, status: &str| -> Value {
        let headers = format!("Authorization: Bearer {CLUSTER_TOKEN}\r\n{headers}");
        let answer = http(&cluster.server.address, line, &headers, body);
        assert_eq!(&answer[9..12], status, "{line}: {answer}");
        serde_json::from_str(answer.split_once("\r\n\r\n").unwrap().1).unwrap()
    };
    let gate = cluster.path("gate");
    let job = format!("run = '@yearly'\ncommand = ['sh', '-c', 'until test -e {gate}; do sleep 0.1; done']");
    call("PUT /v1/jobs/report", "", &job, "200");
    let keyed = "Idempotency-Key: one\r\nPrefer: respond-async\r\n";
    let first = call("POST /v1/jobs/report/trigger?note=nightly", keyed, "", "202");
    let deploy = format!("GET /v1/deploys/{}", first["deploy"].as_str().unwrap());
    assert_eq!(call(&format!("{deploy}?wait=1"), "", "", "202")["note"], "nightly");
    fs::write(&gate, "").unwrap();
    assert_eq!(call(&format!("{deploy}?wait=60"), "", "", "200")["state"], "succeeded");
    assert_eq!(call("POST /v1/jobs/report/trigger?note=nightly&wait=60", keyed, "", "200")["run"], first["run"]);
    call("POST /v1/jobs/report/pause", keyed, "", "409");
    assert_eq!(call("GET /v1/jobs/report/status", "", "", "200")["runs"].as_array().unwrap().len(), 1);

    let submit = || call("POST /v1/tasks", "Idempotency-Key: two\r\n", "command = ['true']", "200")["id"].clone();
    assert_eq!(submit(), submit());
    call("POST /v1/tasks", "Idempotency-Key: two\r\n", "command = ['false']", "409");
}
