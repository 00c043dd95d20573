//! Snapshots that etcd does not write. `tests/process/from_etcd.rs` and `tests/foreign` have real ones.

use std::io::Cursor;

use cairn_model::proto::authpb::Permission;
use cairn_model::proto::authpb::permission::Type;
use cairn_model::proto::v1::RoleRow;
use proptest::collection::vec;
use proptest::prelude::*;

use super::users::{Role, User};
use super::*;

const PAGE_BYTES: usize = 512;

type Entries = Vec<(Vec<u8>, Vec<u8>)>;

fn header(id: u64, flags: u16, count: usize) -> Vec<u8> {
    [&id.to_le_bytes()[..], &flags.to_le_bytes(), &(count as u16).to_le_bytes(), &[0; 4]].concat()
}

fn leaf(id: u64, entries: &Entries) -> Vec<u8> {
    let (mut page, mut data) = (header(id, 2, entries.len()), Vec::new());
    for (index, (key, value)) in entries.iter().enumerate() {
        let offset = (entries.len() - index) * 16 + data.len();
        page.extend([0, offset, key.len(), value.len()].into_iter().flat_map(|field| (field as u32).to_le_bytes()));
        data.extend([&key[..], value].concat());
    }
    [page, data].concat()
}

/// A database whose bucket of buckets is this page, with the id 2.
fn database(mut root: Vec<u8>) -> Vec<u8> {
    root.resize(root.len().next_multiple_of(PAGE_BYTES), 0);
    let pages = root.len() / PAGE_BYTES;
    root[12..16].copy_from_slice(&(pages as u32 - 1).to_le_bytes());
    let fields =
        [2 << 32 | 0xED0C_DAED, PAGE_BYTES as u64, 2, 0, 0, 2 + pages as u64, 1].map(u64::to_le_bytes).concat();
    let mut meta = [header(0, 4, 0), fields.clone(), bolt::fnv(&fields).to_le_bytes().into()].concat();
    meta.resize(PAGE_BYTES, 0);
    [meta.clone(), meta, root].concat()
}

fn with_buckets(buckets: &[(&str, Entries)]) -> Vec<u8> {
    let mut all = std::collections::BTreeMap::from([("key", Entries::new()), ("meta", Entries::new())]);
    all.extend(buckets.iter().cloned());
    let inline = |(name, entries): (&str, Entries)| (name.into(), [vec![0; 16], leaf(0, &entries)].concat());
    database(leaf(2, &all.into_iter().map(inline).collect()))
}

fn revision(revision: u64) -> Vec<u8> {
    [&revision.to_be_bytes()[..], b"_", &[0; 8]].concat()
}

fn put(at: u64, value_bytes: usize) -> (Vec<u8>, Vec<u8>) {
    let (key, value) = ("k".into(), vec![7; value_bytes].into());
    let row = KeyValue { key, value, create_revision: 2, mod_revision: signed(at), version: 1, lease: 0 };
    (revision(at), row.encode_to_vec())
}

fn open(file: Vec<u8>) -> Result<Contents, String> {
    Snapshot::open(Cursor::new(file), false).map(|it| it.contents()).map_err(|error| error.to_string())
}

fn rows(file: Vec<u8>) -> Vec<Vec<u8>> {
    let (bytes, mut rows) = (file.len() as u64, Vec::new());
    convert(&mut Bolt::open(Cursor::new(file), bytes).unwrap(), &mut |_, _, row| {
        rows.push(row);
        Ok(())
    })
    .unwrap();
    rows
}

#[test]
fn the_revision_survives_a_compaction_and_a_bump() {
    let revisions = |keys: Entries, scheduled: u64| {
        let meta =
            vec![(b"finishedCompactRev".into(), revision(0)), (b"scheduledCompactRev".into(), revision(scheduled))];
        open(with_buckets(&[("key", keys), ("meta", meta)])).map(|it| (it.revision, it.compacted))
    };
    assert_eq!(revisions(vec![], 0), Ok((1, 0)));
    assert_eq!(revisions(vec![put(2, 1)], 5), Ok((5, 5)));
    assert_eq!(revisions(vec![put(2, 1), (revision(900), vec![])], 0), Ok((900, 0)));
}

#[test]
fn a_lease_keeps_the_time_of_its_checkpoint() {
    let lease =
        |id: i64, ttl, remaining_ttl| (id.to_be_bytes().into(), Lease { id, ttl, remaining_ttl }.encode_to_vec());
    let rows = rows(with_buckets(&[("lease", vec![lease(1, 600, 0), lease(2, 600, 20), lease(-1, 0, 0)])]));
    let times = rows[..3].iter().map(|row| LeaseRow::decode(&row[..]).unwrap()).map(|it| (it.ttl_s, it.end_ms));
    assert_eq!(times.collect::<Vec<_>>(), [(600, 600_000), (600, 20_000), (2, 2_000)]);
}

#[test]
fn a_range_that_is_granted_twice_has_both_permissions_and_one_without_a_start_has_none() {
    let grant =
        |kind: Type, key: &'static str| Permission { perm_type: kind.into(), key: key.into(), range_end: "".into() };
    let void = Permission { range_end: "\0".into(), ..grant(Type::Read, "") };
    let role =
        Role { permissions: vec![grant(Type::Read, "b"), grant(Type::Read, "a"), grant(Type::Write, "b"), void] };
    let rows = rows(with_buckets(&[("authRoles", vec![(b"r".into(), role.encode_to_vec())])]));
    assert_eq!(
        RoleRow::decode(&rows[0][..]).unwrap().permissions,
        [grant(Type::Read, "a"), grant(Type::Readwrite, "b")]
    );
}

#[test]
fn a_refusal_names_its_cause() {
    let user = |name: &[u8], password: &str| {
        let user = User { password: password.into(), ..User::default() };
        with_buckets(&[("authUsers", vec![(name.into(), user.encode_to_vec())])])
    };
    let cycle = [header(2, 1, 1), vec![0; 8], 2_u64.to_le_bytes().into()].concat();
    for (file, why) in [
        (with_buckets(&[("key", vec![put(3, COMMAND_BYTES_MAX)])]), "the key \"k\" has 2097166 bytes at revision 3"),
        (with_buckets(&[("key", vec![put(3, 1), put(2, 1)])]), "out of order"),
        (with_buckets(&[("key", vec![(revision(4), put(3, 1).1)])]), "its change at revision 4 is damaged"),
        (with_buckets(&[("key", vec![put(ETCD_REVISION_MAX + 1, 1)])]), "or one above"),
        (user(b"\0token", ""), "begins with a zero byte"),
        (user(b"ann", "secret"), "the password of the user \"ann\" is not hashed"),
        (database(leaf(2, &vec![])), "not one of etcd 3"),
        (database(cycle), "part of a cycle"),
        (with_buckets(&[])[..1024].into(), "it has 1024 bytes of 1536"),
    ] {
        let said = open(file).unwrap_err();
        assert!(said.contains(why), "{said:?} lacks {why:?}");
    }
}

proptest! {
    #[test]
    fn damage_is_refused_or_leaves_the_counts_within_bounds(damage in vec((1024..1400_usize, any::<u8>()), 1..4)) {
        let lease = (7_i64.to_be_bytes().into(), Lease { id: 7, ttl: 60, remaining_ttl: 0 }.encode_to_vec());
        let mut file = with_buckets(&[("key", vec![put(2, 9), put(3, 0)]), ("lease", vec![lease])]);
        damage.into_iter().for_each(|(at, byte)| file[at] = byte);
        let bytes = file.len() as u64;
        prop_assert!(open(file).ok().is_none_or(|it| it.keys_bytes < bytes && it.leases <= 1));
    }
}
