//! `cairn setup`. That its files make a working cluster is tested by `.ci/long going-live`.

use std::path::Path;

use super::*;

const SECRETS: &str = ".cairn/prod/secrets";

/// A command on the laptop whose home is `dir`. Its programs are in `dir`, too.
fn on_laptop(dir: &Path, line: &str) -> Command {
    let mut command = node();
    command.args(line.split(' ')).env("HOME", dir).env("XDG_CONFIG_HOME", dir).current_dir(dir);
    command.env("PATH", format!("{}:/usr/bin:/bin", dir.display()));
    // Names such as s1 must lead to no real machine.
    command.env("LOCALDOMAIN", "invalid").env("RES_OPTIONS", "no-tld-query timeout:1 attempts:1");
    command
}

/// Gives a laptop an `ssh` whose machines are directories in `machines`.
fn add_ssh(laptop: &Path, machines: &Path) {
    let script = r#"cat >ssh <<END
#!/bin/sh
exec sh -c "\$(echo "\$2" | sed "s,/etc/cairn,$0/\$1/etc,; s,/var/lib/cairn,$0/\$1/data,")"
END
chmod +x ssh"#;
    assert!(Command::new("sh").args(["-c", script]).arg(machines).current_dir(laptop).status().unwrap().success());
}

#[track_caller]
fn cairn(dir: &Path, status: i32, line: &str) -> String {
    let output = on_laptop(dir, line).output().unwrap();
    let said = text(&[output.stdout, output.stderr].concat());
    assert_eq!(output.status.code(), Some(status), "{line}: {said}");
    said
}

#[test]
fn a_later_machine_gets_the_same_credentials_and_no_key_of_another() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let read = |name: &str| fs::read_to_string(dir.join(SECRETS).join(name)).unwrap();
    assert!(cairn(dir, 0, "setup s1").contains("the cluster has no backups"));
    let first = [read("s1/token"), read("s1/s1.key")];
    cairn(dir, 0, "setup s1 s2");
    assert_eq!([read("s2/token"), read("s1/s1.key")], first);
    assert!(read("s2/cairn.toml").contains(r#"join = ["s1:7400", "s2:7400"]"#));
    assert!(cairn(dir, 0, "context status").contains("s1:7400,s2:7400"));

    assert!(read("s2/cairn.toml").contains(r#"name = "s2""#));
    assert_eq!(fs::metadata(dir.join(SECRETS)).unwrap().permissions().mode() & 0o077, 0);

    let mut names = Vec::new();
    for file in fs::read_dir(dir.join(SECRETS).join("s2")).unwrap().map(Result::unwrap) {
        assert_eq!(file.metadata().unwrap().permissions().mode() & 0o077, 0, "{file:?}");
        names.push(file.file_name());
    }
    names.sort();
    assert_eq!(names, ["ca.pem", "cairn.toml", "s2.key", "s2.pem", "sealing-key", "token"]);
}

#[test]
fn a_later_run_keeps_edits_and_forgets_a_deleted_folder() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    assert!(cairn(dir, 0, "setup S1 typo").contains("cairn init"));
    let path = dir.join(SECRETS).join("s1/cairn.toml");
    let edited =
        fs::read_to_string(&path).unwrap().replace("24h", "1h").replace(":7400", ":7500") + "keys_quota = \"4Gi\"\n";
    fs::write(&path, edited).unwrap();
    fs::remove_dir_all(dir.join(SECRETS).join("typo")).unwrap();
    assert!(!cairn(dir, 0, "setup s1 s2").contains("cairn init"));
    let config = fs::read_to_string(&path).unwrap();
    for line in [r#"history = "1h""#, r#"keys_quota = "4Gi""#, r#"join = ["s1:7500", "s2:7400"]"#] {
        assert!(config.contains(line), "{config}");
    }
    assert!(cairn(dir, 1, "setup s3 --dir elsewhere").contains(SECRETS));
}

#[test]
fn a_refused_setup_writes_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    cairn(dir, 0, "context set prod --endpoints other:7400");
    for (status, line, why) in [
        (1, "setup s1", "the context prod is for another cluster"),
        (2, "setup s1 ../s2 --name new", "../s2"),
        (2, "setup 10.0.0.256 --name new", "neither an IP address nor a host name"),
        (2, "setup s1 repository --name new", "is the name of a file"),
        (2, "setup w1 --name new --role worker", "needs --install"),
        (1, "setup w1 --name new --role worker --install", "has no servers"),
        (2, "setup s1 --name new --package cairn/contexts.toml", "is not a Debian package"),
        (2, "setup s1 --name new --backup-to /srv/backups", "is a directory of this machine"),
    ] {
        assert!(cairn(dir, status, line).contains(why), "{line}");
        assert!(!dir.join(".cairn").exists(), "{line}");
    }
}

#[test]
fn a_lost_or_damaged_secret_replaces_no_good_copy() {
    let dir = tempfile::tempdir().unwrap();
    let (dir, secrets) = (dir.path(), dir.path().join(SECRETS));
    cairn(dir, 0, "setup s1");
    for name in ["token", "sealing-key", "ca.pem", "s1.key"] {
        let (original, copy) = (secrets.join(name), secrets.join("s1").join(name));
        let real = fs::read(&copy).unwrap();
        for length in [0, 12] {
            fs::write(&original, &real[..length]).unwrap();
            assert!(cairn(dir, 1, "setup s1").contains(copy.to_str().unwrap()));
        }
        fs::remove_file(&original).unwrap();
        assert!(cairn(dir, 1, "setup s2").contains(copy.to_str().unwrap()));
        assert!(!original.exists() && fs::read(&copy).unwrap() == real, "{name}");
        fs::copy(&copy, &original).unwrap();
    }
    cairn(dir, 0, "setup other --name other");
    let foreign = dir.join(".cairn/other/secrets");
    fs::copy(foreign.join("ca.key"), secrets.join("ca.key")).unwrap();
    assert!(cairn(dir, 1, "setup s2").contains("ca.key") && !secrets.join("s2").exists());
    fs::rename(foreign.join("other"), secrets.join("s3")).unwrap();
    assert!(cairn(dir, 1, "setup s3").contains("may be another machine's"));
    fs::copy(foreign.join("sealing-key"), secrets.join("sealing-key")).unwrap();
    assert!(cairn(dir, 1, "setup s1").contains("lacks a key that"));
    fs::write(secrets.join("s1/cairn.toml"), "lables = []").unwrap();
    assert!(cairn(dir, 1, "setup s1").contains("lables"));
}

#[test]
fn every_folder_follows_a_rotation_also_in_a_moved_directory() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    cairn(dir, 0, "setup s1 s2");
    assert!(!cairn(dir, 0, "setup s3").contains("has changed"));
    fs::rename(dir.join(SECRETS), dir.join("safe")).unwrap();
    fs::rename(dir.join("safe/s3"), dir.join("safe/s3.bak")).unwrap();
    assert!(cairn(dir, 1, "setup s1").contains("If you have moved that directory"));
    let token = "0123456789abcdef".repeat(4);
    fs::write(dir.join("safe/token"), &token).unwrap();
    let said = cairn(dir, 0, "setup s1 --dir safe");
    assert!(said.contains("s2 needs those files") && said.contains("has the machines s1, s2\n"), "{said}");
    assert_eq!(fs::read_to_string(dir.join("safe/s2/token")).unwrap(), token);
    assert!(cairn(dir, 0, "context status").contains("/safe/token"));
}

#[test]
fn failed_or_partial_changes_of_the_backups_change_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    // This stands in for restic and a bucket that has a repository, and takes one key.
    let script = r#"cat >restic <<'END'
#!/bin/sh
[ "$AWS_ACCESS_KEY_ID" = right ] && printf '{"id":"%064d"}' 0
END
chmod +x restic"#;
    assert!(Command::new("sh").args(["-c", script]).current_dir(dir).status().unwrap().success());
    let setup = |key: &str, line: &str| {
        let mut command = on_laptop(dir, line);
        command.envs([("AWS_PROFILE", "foreign"), ("B2_ACCOUNT_KEY", "foreign"), ("OS_PASSWORD", "foreign")]);
        command.env("AWS_ACCESS_KEY_ID", key).output().unwrap()
    };
    let stored = || ["restic.env", "repository"].map(|name| fs::read_to_string(dir.join(SECRETS).join(name)).unwrap());
    assert!(!setup("wrong", "setup s1 --backup-to s3:http://127.0.0.1:1/a").status.success());
    let first = setup("right", "setup s1 --backup-to s3:http://127.0.0.1:1/a");
    assert!(first.status.success() && text(&first.stdout).contains("for restic: AWS_ACCESS_KEY_ID"), "{first:?}");
    let before = stored();
    assert!(!before[0].contains("foreign"), "{before:?}");
    assert!(!setup("wrong", "setup s1 --backup-to s3:http://127.0.0.1:1/a").status.success());
    let other = setup("right", "setup w1 --backup-to s3:http://127.0.0.1:1/b");
    assert!(text(&other.stderr).contains("give another --name"), "{other:?}");
    assert_eq!(stored(), before);
    assert!(setup("right", "setup s1 --backup-to s3:http://127.0.0.1:1/b").status.success());
    assert_ne!(stored(), before);
    fs::write(dir.join(SECRETS).join("restic.env"), "AWS_ACCESS_KEY_ID=new\n").unwrap();
    assert!(cairn(dir, 1, "setup s1").contains("lacks RESTIC_PASSWORD"));
}

#[test]
fn a_value_that_the_node_would_refuse_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    cairn(dir, 0, "setup s1 --role server");
    assert!(cairn(dir, 1, "setup s1 --role both").contains("another role"));
    let path = dir.join(SECRETS).join("s1/cairn.toml");
    let written = fs::read_to_string(&path).unwrap();
    for (line, why) in [("keys_quota = \"4 apples\"", "keys_quota"), ("cpu = 2", "runs no tasks")] {
        fs::write(&path, format!("{written}{line}\n")).unwrap();
        let said = cairn(dir, 1, "setup s2");
        assert!(said.contains(why) && said.contains("s1/cairn.toml"), "{said}");
        assert!(!dir.join(SECRETS).join("s2").exists());
    }
}

#[test]
fn an_install_overwrites_only_what_its_directory_has_had() {
    let dirs = [(); 4].map(|()| tempfile::tempdir().unwrap());
    let [ann, bob, stranger, machines] = dirs.each_ref().map(|dir| dir.path());
    [ann, bob, stranger].iter().for_each(|laptop| add_ssh(laptop, machines));
    let installed = |name: &str| fs::read_to_string(machines.join(name)).unwrap();
    // The package has made this token.
    fs::create_dir_all(machines.join("s1/etc")).unwrap();
    fs::write(machines.join("s1/etc/token"), "random").unwrap();
    cairn(ann, 0, "setup s1 s2 --install");
    assert_eq!(installed("s1/etc/token"), fs::read_to_string(ann.join(SECRETS).join("token")).unwrap());
    assert_eq!(fs::metadata(machines.join("s2/etc/s2.key")).unwrap().permissions().mode() & 0o077, 0);
    assert!(!machines.join("s1/etc/ca.key").exists());
    assert!(cairn(ann, 0, "setup s1 --install").contains("s1 is up to date"));

    // No node answers, so only the files show whose machine it is.
    assert!(cairn(stranger, 1, "setup s3 s1 --install").contains("on s1 is not from"));
    assert!(!stranger.join(".cairn").exists() && !machines.join("s3").exists());

    assert!(Command::new("cp").arg("-a").arg(ann.join(".cairn")).arg(bob).status().unwrap().success());
    let token = "0123456789abcdef".repeat(4);
    fs::write(ann.join(SECRETS).join("token"), &token).unwrap();
    cairn(ann, 0, "setup s1 --install");
    assert!(cairn(bob, 1, "setup s1 --install").contains("/etc/cairn/token on s1"));
    assert_eq!(installed("s1/etc/token"), token);
    // The folder of s2 has had the new token since the first install.
    cairn(ann, 0, "setup s2 --install");
    assert_eq!(installed("s2/etc/token"), token);

    // Ann restores the old token by mistake.
    fs::copy(bob.join(SECRETS).join("token"), ann.join(SECRETS).join("token")).unwrap();
    assert!(cairn(ann, 1, "setup s1 --install").contains("/etc/cairn/token on s1"));
    fs::write(ann.join(SECRETS).join("token"), &token).unwrap();

    fs::create_dir_all(machines.join("w1/etc")).unwrap();
    fs::write(machines.join("w1/etc/cairn.toml"), "role = 'worker'\ndata_dir = '/srv/cairn'").unwrap();
    fs::write(machines.join("w1/etc/token"), "of a worker").unwrap();
    assert!(cairn(ann, 1, "setup w1 --install").contains("/etc/cairn/token on w1"));

    let keys = installed("s2/etc/sealing-key") + "AGE-SECRET-KEY-1NEWER\n";
    fs::write(machines.join("s2/etc/sealing-key"), &keys).unwrap();
    assert!(cairn(ann, 1, "setup s2 --install").contains("sealing-key on s2"));
    assert!(cairn(ann, 1, "setup s2 --role worker --install").contains("is a server"));
    assert_eq!(installed("s2/etc/sealing-key"), keys);

    let path = ann.join(SECRETS).join("s1/cairn.toml");
    fs::write(&path, fs::read_to_string(&path).unwrap().replace("24h", "2h")).unwrap();
    cairn(ann, 0, "setup s1 --install");
    let edited = installed("s1/etc/cairn.toml").replace("\"2h\"", "\"3h\"");
    fs::write(machines.join("s1/etc/cairn.toml"), &edited).unwrap();
    assert!(cairn(ann, 0, "setup s1 --install").contains("was edited on s1"));
    assert!(installed("s1/etc/cairn.toml").contains("\"3h\""));
}

#[test]
fn a_host_on_which_another_cluster_answers_is_refused() {
    let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let [own, other] = dirs.each_ref().map(|dir| dir.path());
    let address = format!("127.0.0.1:{}", running::free_port());
    for laptop in [own, other] {
        // The default port may be in use on this machine, so the folder names another before the host is set up.
        cairn(laptop, 0, "setup s1");
        cairn(laptop, 0, &format!("credentials --dir {SECRETS} 127.0.0.1"));
        let (secrets, folder) = (laptop.join(SECRETS), laptop.join(SECRETS).join("127.0.0.1"));
        fs::rename(secrets.join("s1"), &folder).unwrap();
        fs::copy(secrets.join("127.0.0.1.pem"), folder.join("127.0.0.1.pem")).unwrap();
        let config = fs::read_to_string(folder.join("cairn.toml")).unwrap();
        fs::write(folder.join("cairn.toml"), config.replace("s1:7400", &address)).unwrap();
    }
    let files = ["ca.pem", "127.0.0.1.pem", "127.0.0.1.key", "token"].map(|name| own.join(SECRETS).join(name));
    let [ca, certificate, key, token] = files.each_ref().map(|path| path.to_str().unwrap());
    let options = ["--bootstrap", "--tls-ca", ca, "--tls-cert", certificate, "--tls-key", key, "--token-file", token];
    let member = Running::member(own, "n1", &address, &options);
    cairn(own, 0, "setup 127.0.0.1");
    assert!(cairn(other, 1, "setup 127.0.0.1").contains(&format!("answers at {address}")));

    let machines = own.join("machines");
    add_ssh(own, &machines);
    cairn(own, 0, "setup w1 --role worker --install");
    assert!(fs::read_to_string(machines.join("w1/etc/cairn.toml")).unwrap().contains(&address));
    assert_eq!(cairn(own, 0, "token list -o simple").lines().count(), 1);
    assert_ne!(fs::read(machines.join("w1/etc/token")).unwrap(), fs::read(token).unwrap());
    member.kill();

    let _plain = Running::member(other, "n2", &address, &["--bootstrap"]);
    assert!(cairn(own, 1, "setup 127.0.0.1").contains("another cluster"));
}
