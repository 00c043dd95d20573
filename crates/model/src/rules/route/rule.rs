//! Parses a service's `rule`, which a user's own Traefik reads. That may have version 2 or 3, so a rule is refused only
//! if neither takes it.

/// The matchers of both versions. Traefik also takes each in lower case, in upper case, and with one capital.
const MATCHERS: [&str; 14] = [
    "ClientIP",
    "Header",
    "HeaderRegexp",
    "Headers",
    "HeadersRegexp",
    "Host",
    "HostHeader",
    "HostRegexp",
    "Method",
    "Path",
    "PathPrefix",
    "PathRegexp",
    "Query",
    "QueryRegexp",
];

/// What a rule names.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Rule {
    /// The arguments of `Host`, in lower case.
    pub hosts: Vec<String>,
    /// Its other matchers, each with its arguments.
    pub conditions: Vec<String>,
    /// A matcher that only version 2 takes in this form.
    pub of_version_2: Option<&'static str>,
}

/// Parses a rule, or says what is wrong with it.
pub fn parse(text: &str) -> Result<Rule, String> {
    let mut rule = Rule::default();
    let mut rest = Rest(text);
    let mut depth = 0_usize;
    loop {
        loop {
            if rest.take("(") {
                depth += 1;
            } else if !rest.take("!") {
                break;
            }
        }
        let matcher = rest.matcher()?;
        rule.add(matcher, &rest.arguments()?)?;
        while depth > 0 && rest.take(")") {
            depth -= 1;
        }
        if depth == 0 && rest.0.trim().is_empty() {
            return Ok(rule);
        }
        // Go's parser, which Traefik uses, ends an expression at a line end after an operand.
        if rest.0.trim_start_matches([' ', '\t', '\r']).starts_with('\n') {
            return Err(rest.expected("&& or || before the end of the line"));
        }
        if !rest.take("&&") && !rest.take("||") {
            return Err(rest.expected(if depth > 0 { "&&, || or )" } else { "&& or ||" }));
        }
    }
}

impl Rule {
    fn add(&mut self, matcher: &'static str, arguments: &[&str]) -> Result<(), String> {
        for argument in arguments {
            let is_path = matches!(matcher, "Path" | "PathPrefix");
            if argument.is_empty() || is_path && !argument.starts_with('/') {
                return Err(format!(
                    "{matcher}(`{argument}`) needs {}",
                    if is_path { "a leading /" } else { "a value" }
                ));
            }
            if matcher == "Host" && !argument.is_ascii() {
                return Err(format!("write the host {argument} in its xn-- form"));
            }
            if matcher.ends_with("Regexp") && argument.starts_with(['*', '+', '?']) {
                return Err(format!("{argument} is not a regular expression"));
            }
        }
        let most = match matcher {
            "Header" | "HeaderRegexp" if arguments.len() != 2 => {
                return Err(format!("{matcher} needs a name and a value"));
            }
            "Header" | "HeaderRegexp" | "Query" | "QueryRegexp" => 2,
            "Headers" | "HeadersRegexp" | "HostHeader" => 0,
            _ => 1,
        };
        if arguments.len() > most {
            self.of_version_2 = Some(matcher);
        }
        if matches!(matcher, "Host" | "HostHeader") {
            self.hosts.extend(arguments.iter().map(|host| host.to_ascii_lowercase()));
        } else {
            self.conditions.push(format!("{matcher}{arguments:?}"));
        }
        Ok(())
    }
}

/// The text that is not parsed yet.
struct Rest<'a>(&'a str);

impl<'a> Rest<'a> {
    fn take(&mut self, token: &str) -> bool {
        let Some(rest) = self.0.trim_start().strip_prefix(token) else { return false };
        self.0 = rest;
        true
    }

    fn expected(&self, what: &str) -> String {
        match self.0.trim() {
            "" => format!("expected {what} at the end"),
            rest => format!("expected {what} at {:?}", super::cut(rest, 40)),
        }
    }

    fn matcher(&mut self) -> Result<&'static str, String> {
        let word = self.0.trim_start().split(|it: char| !it.is_ascii_alphanumeric()).next().unwrap_or_default();
        for name in MATCHERS {
            let lower = name.to_lowercase();
            if [name, &lower, &name.to_uppercase(), &format!("{}{}", &name[..1], &lower[1..])].contains(&word) {
                self.take(word);
                return Ok(name);
            }
        }
        Err(self.expected("a matcher such as Host or PathPrefix"))
    }

    fn arguments(&mut self) -> Result<Vec<&'a str>, String> {
        if !self.take("(") {
            return Err(self.expected("("));
        }
        let mut arguments = Vec::new();
        loop {
            arguments.push(self.string()?);
            let has_comma = self.take(",");
            if self.take(")") {
                return Ok(arguments);
            }
            if !has_comma {
                return Err(self.expected(")"));
            }
        }
    }

    /// A string literal of Go, with its escapes as they are written.
    fn string(&mut self) -> Result<&'a str, String> {
        let quote = if self.take("`") {
            '`'
        } else if self.take("\"") {
            '"'
        } else {
            return Err(self.expected("a value in backticks"));
        };
        let text = self.0;
        let mut characters = text.char_indices();
        while let Some((at, character)) = characters.next() {
            if character == quote {
                self.0 = &text[at + 1..];
                return Ok(&text[..at]);
            }
            let is_escape = quote == '"' && character == '\\';
            if is_escape && !characters.next().is_some_and(|(_, next)| "abfnrtv\\\"xuU01234567".contains(next)) {
                return Err(self.expected("backticks around a value with a backslash"));
            }
        }
        Err(format!("a {quote} is not closed"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rules_of_both_versions_are_taken() {
        let rule = parse("(Host(`A.test`) ||\n host(\"b.test\")) && !PathPrefix(`/x`,)").unwrap();
        assert_eq!(rule.hosts, ["a.test", "b.test"]);
        assert_eq!(rule.of_version_2, None);
        assert_eq!(parse("Host(`a`, `b`)").unwrap().of_version_2, Some("Host"));
    }

    #[test]
    fn typing_errors_are_refused() {
        let rules = "Host(a.test);Host('a');Hots(`a`);Host(`a`;Host(`a`));(Host(`a`);Host(`a`) & Path(`/`);Host();Host(``);\
                     Path(`a`);Host(`a`) ||;HostRegexp(`*.a`);Header(`a`);Host(`a`)\n|| Host(`b`);HostRegexp(\"a\\.b\")";
        for rule in rules.split(';') {
            assert!(parse(rule).is_err(), "{rule}");
        }
    }
}
