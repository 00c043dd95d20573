//! Parses messages in a notation like protobuf's text format.
//!
//! | text | meaning |
//! |---|---|
//! | `count 3`, `force true`, `verb PAUSE` | sets a field, or adds an item to a list; an enum's value may lack its prefix |
//! | `name "a b"`, `name a`, `value x*1000` | text or bytes; `*` repeats it, `\0` is a zero byte, and `'` within quotes is `"` |
//! | `spec { name a }` | merges into a message, or adds one to a list; in a field of bytes it is an encoded command |
//! | `steps.task.retries 1` | sets a field inside a message, or inside the last message of a list |
//! | `ports -` | clears a field |
//! | `ports*3 { name p# }` | does the same three times, in which `#` counts from 1 |

use cairn_model::proto::descriptors;
use prost::Message;
use prost_reflect::{DynamicMessage, Kind, ReflectMessage as _, Value};

type Words<'a> = std::iter::Peekable<std::slice::Iter<'a, String>>;

/// Parses a message of the package `cairn.v1`. Panics at a mistake.
pub fn parse<M: Message + Default>(name: &str, text: &str) -> M {
    let words = split(text);
    let mut words = words.iter().peekable();
    let message = parse_message(name, &mut words);
    assert!(words.next().is_none(), "a brace closes too early");
    message.transcode_to().unwrap()
}

fn split(text: &str) -> Vec<String> {
    let mut words = Vec::new();
    for (number, part) in text.replace("\\0", "\0").split('"').enumerate() {
        let is_quoted = number % 2 == 1;
        if is_quoted {
            words.push(part.replace('\'', "\""));
        } else {
            words.extend(part.split_whitespace().map(String::from));
        }
    }
    words
}

fn parse_message(name: &str, words: &mut Words<'_>) -> DynamicMessage {
    let mut message = DynamicMessage::new(descriptors().get_message_by_name(&format!("cairn.v1.{name}")).unwrap());
    merge(&mut message, words);
    message
}

/// Reads fields up to a closing brace or the end.
fn merge(message: &mut DynamicMessage, words: &mut Words<'_>) {
    while let Some(word) = words.next()
        && word != "}"
    {
        let (path, times) = repetition(word);
        if times == 1 {
            set(message, path, words);
            continue;
        }
        let value = take_value(words);
        for number in 1..=times {
            let numbered: Vec<_> = value.iter().map(|word| word.replace('#', &number.to_string())).collect();
            set(message, path, &mut numbered.iter().peekable());
        }
    }
}

/// Takes one word, or all up to the matching brace.
fn take_value<'a>(words: &mut Words<'a>) -> Vec<&'a String> {
    let mut value = Vec::new();
    let mut depth = 0;
    for word in words {
        value.push(word);
        depth += i32::from(word == "{") - i32::from(word == "}");
        if depth == 0 {
            break;
        }
    }
    value
}

fn set(message: &mut DynamicMessage, path: &str, words: &mut Words<'_>) {
    let (name, rest) = path.split_once('.').unwrap_or((path, ""));
    let Some(field) = message.descriptor().get_field_by_name(name) else {
        panic!("{} has no field {name}", message.descriptor().name());
    };
    if rest.is_empty() && words.next_if(|word| *word == "-").is_some() {
        return message.clear_field(&field);
    }
    let value = match message.get_field_mut(&field) {
        Value::List(list) => {
            if rest.is_empty() || list.is_empty() {
                list.push(Value::default_value(&field.kind()));
            }
            list.last_mut().unwrap()
        }
        value => value,
    };
    if !rest.is_empty() {
        return set(value.as_message_mut().expect("only a message has fields"), rest, words);
    }
    let word = words.next().expect("a field has a value");
    let (text, times) = repetition(word);
    match (value, field.kind()) {
        (Value::Message(inner), _) if word == "{" => merge(inner, words),
        (Value::Bytes(it), _) if word == "{" => *it = parse_message("Command", words).encode_to_vec().into(),
        (Value::Bytes(it), _) => *it = text.repeat(times).into(),
        (Value::String(it), _) => *it = text.repeat(times),
        (Value::Bool(it), _) => *it = word.parse().unwrap(),
        (Value::U64(it), _) => *it = word.parse().unwrap(),
        (Value::I64(it), _) => *it = word.parse().unwrap(),
        (Value::U32(it), _) => *it = word.parse().unwrap(),
        (Value::I32(it), _) => *it = word.parse().unwrap(),
        (Value::F64(it), _) => *it = word.parse().unwrap(),
        (Value::EnumNumber(it), Kind::Enum(names)) => {
            *it = names.values().find(|value| value.name().ends_with(word)).expect("the enum has the value").number();
        }
        _ => panic!("{word} is no value of {name}"),
    }
}

/// Splits `text*times`.
fn repetition(word: &str) -> (&str, usize) {
    if let Some((text, times)) = word.rsplit_once('*')
        && let Ok(times) = times.parse()
    {
        return (text, times);
    }
    (word, 1)
}
