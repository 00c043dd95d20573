//! Replaces one field of a command by an extreme value. It goes by reflection, so it covers new fields by itself.

use cairn_model::proto::descriptors;
use cairn_model::proto::v1::Command;
use cairn_model::proto::v1::command::Kind;
use prost::Message as _;
use prost_reflect::{DynamicMessage, ReflectMessage as _, Value};

use super::draw::{Draw, default};

const NUMBERS: [u64; 8] = [0, 1, 1 << 31, u32::MAX as u64, u64::MAX / 2, u64::MAX, u64::MAX - 1, u64::MAX];
/// Lists are not repeated beyond this size, which only costs time.
const REPEATED_BYTES_MAX: usize = 64 * 1024;

/// Gives a command an extreme value. The result is not validated. A few hundred bytes of `choices` are enough.
pub fn distort_command(choices: &[u8], kind: Kind) -> Kind {
    distort(&Draw::new(choices), kind)
}

pub(crate) fn distort(draw: &Draw<'_>, kind: Kind) -> Kind {
    let mut command = DynamicMessage::new(descriptors().get_message_by_name("cairn.v1.Command").unwrap());
    command.transcode_from(&Command { kind: Some(kind), ..default() }).unwrap();
    match draw.one_in(5) {
        true => visit(&mut command, &mut |message| message.fields_mut().for_each(|(_, value)| inflate(value))),
        false => {
            let mut count = 0;
            visit(&mut command, &mut |_| count += 1);
            // The last is the command itself.
            let mut before = draw.evenly(count - 1);
            visit(&mut command, &mut |message| {
                if before == 0 {
                    distort_message(draw, message);
                }
                before = before.wrapping_sub(1);
            });
        }
    }
    command.transcode_to::<Command>().unwrap().kind.unwrap()
}

/// Visits the messages in a message, and then that.
fn visit(message: &mut DynamicMessage, each: &mut dyn FnMut(&mut DynamicMessage)) {
    for (_, value) in message.fields_mut() {
        let values = match value {
            Value::List(list) => list,
            value => std::slice::from_mut(value),
        };
        values.iter_mut().filter_map(Value::as_message_mut).for_each(|inner| visit(inner, each));
    }
    each(message);
}

/// Repeats the items of a list of numbers, each of which may refer to something large.
fn inflate(value: &mut Value) {
    if let Value::List(list) = value
        && matches!(list[..], [Value::U64(_) | Value::I64(_) | Value::U32(_), ..])
    {
        *list = list.iter().cycle().take(10_000).cloned().collect();
    }
}

fn distort_message(draw: &Draw<'_>, message: &mut DynamicMessage) {
    let fields: Vec<_> = match draw.one_in(2) {
        true => message.fields().map(|(field, _)| field).collect(),
        false => message.descriptor().fields().collect(),
    };
    let Some(field) = fields.get(draw.evenly(fields.len() as u64) as usize) else { return };
    match message.get_field_mut(field) {
        Value::List(list) if list.is_empty() => list.push(Value::default_value(&field.kind())),
        _ if draw.one_in(8) => message.clear_field(field),
        value => distort_value(draw, value),
    }
}

fn distort_value(draw: &Draw<'_>, value: &mut Value) {
    let text = || draw.pick(&["\0", "é", "a", "/", ":", "1"]).repeat(draw.pick(&[0, 1, 63, 255, 1_025, 70_000]));
    match value {
        Value::Message(message) => distort_message(draw, message),
        Value::List(list) if draw.one_in(2) => {
            let item = draw.pick(list);
            let bytes = item.as_message().map_or(0, DynamicMessage::encoded_len) + 8;
            list.extend(std::iter::repeat_n(item, draw.pick(&[1, 1, 100, 8_000]).min(REPEATED_BYTES_MAX / bytes)));
        }
        Value::List(list) => {
            let at = draw.below(list.len() as u64) as usize;
            distort_value(draw, &mut list[at]);
        }
        Value::Bool(it) => *it ^= true,
        Value::U64(it) => *it = draw.pick(&NUMBERS),
        Value::I64(it) => *it = draw.pick(&[0, -1, i64::MIN, i64::MAX]),
        Value::U32(it) => *it = draw.pick(&NUMBERS) as u32,
        Value::I32(it) => *it = draw.pick(&NUMBERS) as i32,
        Value::EnumNumber(it) => *it = draw.below(12) as i32 - 1,
        Value::F64(it) => *it = draw.pick(&[f64::NAN, f64::INFINITY, -0.0]),
        // A name that exists, with a separator of keys behind it.
        Value::String(it) if draw.one_in(4) => it.push(draw.pick(&['\0', '/', ':'])),
        Value::String(it) => *it = text(),
        Value::Bytes(it) => *it = text().into(),
        Value::F32(_) | Value::Map(_) => unreachable!("no command has such a field"),
    }
}
