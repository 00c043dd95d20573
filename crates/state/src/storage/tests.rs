//! Buffered rows against a plain map.

use std::collections::BTreeMap;
use std::ops::RangeBounds as _;
use std::sync::{Arc, OnceLock};

use cairn_model::ids::Index;
use cairn_model::io::MemoryDisk;
use proptest::collection::vec;
use proptest::prelude::*;

use super::*;

type Model = BTreeMap<(Table, Vec<u8>), Vec<u8>>;

fn key() -> impl Strategy<Value = Vec<u8>> {
    vec(0..3_u8, 0..3)
}

fn bound() -> impl Strategy<Value = Bound<Vec<u8>>> {
    prop_oneof![Just(Bound::Unbounded), key().prop_map(Bound::Included), key().prop_map(Bound::Excluded)]
}

/// Mostly short values; two long ones do not fit into the buffer.
fn value() -> impl Strategy<Value = Option<Vec<u8>>> {
    proptest::option::weighted(0.6, prop_oneof![9 => vec(any::<u8>(), 0..3), 1 => Just(vec![0; 150_000])])
}

fn compare(rows: &impl Read, model: &Model, range: &KeyRange, most: usize) {
    for &table in &EVERY_TABLE[..3] {
        let mut found = Vec::new();
        rows.scan(table, range.clone(), &mut |key, value| {
            assert!(rows.get(table, key)?.as_deref() == Some(value));
            found.push(((table, key.to_vec()), value.to_vec()));
            Ok(if found.len() == most { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
        })
        .unwrap();
        let expected = model.iter().filter(|((of, key), _)| *of == table && range.contains(key)).take(most);
        assert!(expected.eq(found.iter().map(|(key, value)| (key, value))), "{table:?} in {range:?}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn each_view_keeps_the_rows_of_its_batch_across_spills(
        batches in vec((vec((0..3_usize, key(), value()), 0..12), (bound(), bound()), 1..12_usize), 1..30),
    ) {
        let db = Arc::new(database::StateFile::open(&MemoryDisk::default(), "state", Index(0)).unwrap());
        let txn = db.begin_write().unwrap();
        make_tables(&txn).unwrap();
        txn.commit().unwrap();
        let mut history = vec![(Layers::of(&db).unwrap(), Model::new(), 0)];
        for (changes, range, most) in batches {
            let (layers, mut model, digest) = history.last().unwrap().clone();
            let txn = OnceLock::new();
            let mut rows = Rows::buffered(layers, digest, &txn);
            for (table, key, value) in changes {
                let table = EVERY_TABLE[table];
                let before = model.remove(&(table, key.clone()));
                assert!(rows.get(table, &key).unwrap() == before);
                match &value {
                    Some(value) => rows.put(table, &key, value).unwrap(),
                    None => assert_eq!(rows.take(table, &key).unwrap(), before.map(|it| it.len())),
                }
                model.extend(value.map(|value| ((table, key), value)));
                compare(&rows, &model, &range, most);
            }
            let (layers, digest) = (rows.layers(), rows.digest());
            drop(rows);
            txn.into_inner().into_iter().for_each(|txn| txn.commit().unwrap());
            history.push((layers.unwrap_or_else(|| Layers::of(&db).unwrap()), model, digest));
        }
        for (layers, model, digest) in history {
            compare(&layers, &model, &ALL, usize::MAX);
            assert_eq!(full_digest(&layers).unwrap(), digest);
        }
    }
}
