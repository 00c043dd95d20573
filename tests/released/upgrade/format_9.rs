//! The backups of volumes, which came with format 9.

use std::fs;
use std::path::Path;

use crate::running::{free_port, text, until};
use crate::site::Site;
use crate::small::boot;
use crate::{NEW, released};

#[test]
fn a_backup_of_the_release_makes_its_repository_known_and_restores() {
    let old = &released("cairn");
    let new = Path::new(NEW);
    let (site, mut nodes) = Site::found();
    let port = free_port();
    let [repository, away] = ["repository", "away"].map(|name| site.dir.path().join(name));
    let job = format!(
        "name = 'db'\nrun = 'always'\nfeatures = ['worker']\nvolumes = ['data']\nports = [{{ http = {port} }}]\n\
         command = ['sh', '-c', 'cd $VOLUME_DATA; [ -s boot ] || cat /proc/sys/kernel/random/uuid >boot; \
         exec busybox httpd -f -p $PORT_HTTP']\n\
         backup = {{ to = '{}', keep = {{ last = 2 }}, env = {{ RESTIC_PASSWORD = 'sesame' }} }}\n",
        repository.display()
    );
    site.done(old, &["job", "run", &site.write("db.toml", &job)]);
    let id = boot(port).unwrap();
    site.done(old, &["volume", "backup", "db/0"]);

    // The worker is upgraded last, so only the release stores these backups, under servers of both versions.
    let mut upgraded = 0;
    site.upgrade(&mut nodes, [port; 2], || {
        upgraded += 1;
        if upgraded < 4 {
            site.done(new, &["volume", "backup", "db/0"]);
        }
    });

    fs::rename(&repository, &away).unwrap();
    let refused = site.call(old, &["volume", "backup", "db/0"]);
    assert!(text(&refused.stderr).contains("the repository is gone") && !repository.exists(), "{refused:?}");
    fs::rename(&away, &repository).unwrap();

    assert!(site.done(new, &["volume", "maintain", "db/0", "--read-all"]).contains("is whole"));
    assert_eq!(site.done(old, &["volume", "backups", "db/0", "-o", "simple"]).lines().count(), 2);
    site.done(new, &["task", "exec", "db/0", "--", "sh", "-c", "echo changed >$VOLUME_DATA/boot"]);
    site.done(old, &["volume", "restore", "db/0"]);
    until("the volume is restored", || boot(port).as_ref() == Some(&id));
    site.done(new, &["job", "stop", "db"]);
}
