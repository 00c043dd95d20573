//! The keys whose layout is more than their fields in a row. `tests/released` pins all others.

use cairn_model::ids::TaskId;

use super::*;

/// Checks that a key is stored as these bytes, and is read back from them.
macro_rules! assert_stored {
    ($table:ident, $key:expr, $bytes:expr) => {
        assert_eq!($table.at($key).key_bytes(), $bytes);
        assert_eq!($table.decode_key($bytes).unwrap(), $key);
    };
}

#[test]
fn only_the_last_text_of_a_key_has_no_terminator() {
    let object = Object { service: "cart", key: "" };
    assert_stored!(OBJECT_STATES, StateKey { object: Part(object), name: "a\0b" }, b"cart\0\0sa\0b");
    assert_stored!(OBJECT_SIZES, SizeKey { object: Part(object) }, b"cart\0\0c");
    assert_stored!(CANCELLING_RUNS, RunKey::new("pay", "7"), b"\x05pay\x007");
}

#[test]
fn an_optional_field_takes_no_bytes() {
    let place = InstanceKey::of_place("db", 1);
    assert_stored!(INSTANCES, place, b"db\0\0\0\0\0\0\0\0\x01");
    let instance = InstanceKey { task: Some(TaskId(2)), ..place };
    assert_stored!(INSTANCES, instance, b"db\0\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\x02");
    assert_stored!(NOTICES, NoticeKey { deployment: 3, notice: Notice::Changed }, b"r\0\0\0\x03");
    assert_stored!(NOTICES, NoticeKey { deployment: 3, notice: Notice::Superseded }, b"r\0\0\0\x03s");
}

#[test]
fn a_protocol_ends_the_name_of_a_workflow() {
    let version = WorkflowVersion { workflow: "pay", protocol: 1, number: 2 };
    assert_stored!(RUNS_WAITING, WaitingKey { version, run: 3 }, b"pay\x01\0\0\0\x02\0\0\0\0\0\0\0\x03");
}

#[test]
fn a_malformed_key_is_a_fault_that_names_its_row() {
    for key in [&b""[..], b"r\0\0\0", b"r\0\0\0\x03x", b"d\0\0\0\x03"] {
        let fault = NOTICES.decode_key(key).unwrap_err().to_string();
        assert!(fault.contains(&format!("\"{}\" of the table \"invocations\"", key.escape_ascii())), "{fault}");
    }
    assert!(PENDING.decode_key(&[0; 9]).is_err(), "a byte is left over");
}
