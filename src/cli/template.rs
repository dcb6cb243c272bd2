//! Interpreter for the subset of Go's `text/template` that `weave report --format` supports:
//! fields, `range`, `if`, `else`, and the functions `eq`, `ne`, `len` and `json`.
//!
//! Field lookup ignores case and underscores, so `.DNS.Entries` matches `dns.entries`.

use serde_json::{Deserializer, Value};

use crate::common::types::ParseError;

/// Maximum nesting depth of blocks.
const MAX_DEPTH: usize = 64;

/// Description of a valid action, for error messages.
const ACTION: &str =
    "a field such as .version, a quoted string, `eq`, `ne`, `len`, `json`, `if` or `range`";

/// Renders `template` with `value` as its data.
pub(super) fn render(template: &str, value: &Value) -> Result<String, ParseError> {
    let mut renderer = Renderer {
        rest: template,
        out: String::new(),
    };
    match renderer.block(Some(value), 0)? {
        None => Ok(renderer.out),
        Some(_) => Err(ParseError::new(
            ACTION,
            "an {{else}} or {{end}} without a block",
        )),
    }
}

/// A token inside an action (`{{ ... }}`).
#[derive(Debug, Clone)]
enum Token<'a> {
    Word(&'a str),
    /// A string, number or boolean.
    Literal(Value),
    /// A field path, such as `.dns.domain`.
    Field(&'a str),
}

/// A single-pass parser and renderer. A block whose `dot` is `None` is parsed but not rendered.
struct Renderer<'a> {
    rest: &'a str,
    out: String,
}

impl<'a> Renderer<'a> {
    /// Processes input up to the next `end` or `else` and returns that action's tokens, or `None`
    /// at the end of the template.
    fn block(
        &mut self,
        dot: Option<&Value>,
        depth: usize,
    ) -> Result<Option<Vec<Token<'a>>>, ParseError> {
        if depth > MAX_DEPTH {
            return Err(ParseError::new(
                "at most 64 nested blocks",
                "deeper nesting",
            ));
        }
        while let Some((text, action)) = self.rest.split_once("{{") {
            self.write(dot, text);
            self.rest = action;
            let tokens = self.tokens()?;
            if let Some(Token::Word("end" | "else")) = tokens.first() {
                return Ok(Some(tokens));
            }
            self.action(&tokens, dot, depth)?;
        }
        self.write(dot, self.rest);
        Ok(None)
    }

    fn write(&mut self, dot: Option<&Value>, text: &str) {
        if dot.is_some() {
            self.out.push_str(text);
        }
    }

    fn action(
        &mut self,
        tokens: &[Token<'a>],
        dot: Option<&Value>,
        depth: usize,
    ) -> Result<(), ParseError> {
        match tokens {
            [Token::Word("if"), condition @ ..] => {
                if is_true(&value(condition, dot)?) {
                    self.branches(dot, None, depth)
                } else {
                    self.branches(None, dot, depth)
                }
            }
            [Token::Word("range"), over] => {
                let elements: Vec<Value> = match operand(over, dot)? {
                    Value::Null => Vec::new(),
                    Value::Array(all) => all,
                    Value::Object(all) => all.into_iter().map(|(_, value)| value).collect(),
                    other => {
                        return Err(ParseError::new("a list after `range`", other.to_string()));
                    }
                };
                if elements.is_empty() {
                    return self.branches(None, dot, depth);
                }
                let begin = self.rest;
                elements.iter().try_for_each(|element| {
                    self.rest = begin;
                    self.branches(Some(element), None, depth)
                })
            }
            tokens => {
                let text = match value(tokens, dot)? {
                    Value::Null => "<no value>".to_owned(),
                    Value::String(text) => text,
                    value => value.to_string(),
                };
                self.write(dot, &text);
                Ok(())
            }
        }
    }

    /// Processes a block and its optional `else` branch, including the closing `end`.
    fn branches(
        &mut self,
        then: Option<&Value>,
        otherwise: Option<&Value>,
        depth: usize,
    ) -> Result<(), ParseError> {
        let mut end = self.block(then, depth + 1)?;
        match end.as_deref() {
            Some([Token::Word("else")]) => end = self.block(otherwise, depth + 1)?,
            // `else if` shares its `end` with the enclosing block.
            Some([Token::Word("else"), nested @ ..]) => {
                return self.action(nested, otherwise, depth + 1);
            }
            _ => {}
        }
        match end.as_deref() {
            Some([Token::Word("end")]) => Ok(()),
            _ => Err(ParseError::new("{{end}}", "end of template")),
        }
    }

    /// Tokenizes the current action and consumes its closing `}}`.
    fn tokens(&mut self) -> Result<Vec<Token<'a>>, ParseError> {
        let mut tokens = Vec::new();
        loop {
            self.rest = self.rest.trim_start();
            if let Some(after) = self.rest.strip_prefix("}}") {
                self.rest = after;
                return Ok(tokens);
            }
            // Literals use JSON syntax.
            let mut literals = Deserializer::from_str(self.rest).into_iter();
            let literal = literals.next().and_then(Result::ok);
            let is_word_char = |c: char| c.is_alphanumeric() || "._".contains(c);
            let end = self
                .rest
                .find(|c| !is_word_char(c))
                .unwrap_or(self.rest.len());
            let (token, length) = match literal {
                Some(literal) => (Token::Literal(literal), literals.byte_offset()),
                None if end == 0 => return Err(ParseError::new(ACTION, self.rest)),
                None if self.rest.starts_with('.') => (Token::Field(&self.rest[..end]), end),
                None => (Token::Word(&self.rest[..end]), end),
            };
            tokens.push(token);
            self.rest = &self.rest[length..];
        }
    }
}

/// Evaluates an expression. If `dot` is `None`, all fields are null.
fn value(tokens: &[Token<'_>], dot: Option<&Value>) -> Result<Value, ParseError> {
    use Token::Word;
    Ok(match tokens {
        [Word("eq"), one, two] => (operand(one, dot)? == operand(two, dot)?).into(),
        [Word("ne"), one, two] => (operand(one, dot)? != operand(two, dot)?).into(),
        [Word("json"), of] => operand(of, dot)?.to_string().into(),
        [Word("len"), of] => match operand(of, dot)? {
            Value::Null => 0.into(),
            Value::String(text) => text.len().into(),
            Value::Array(all) => all.len().into(),
            Value::Object(all) => all.len().into(),
            other => {
                let got = other.to_string();
                return Err(ParseError::new("a list or a string after `len`", got));
            }
        },
        [of] => operand(of, dot)?,
        _ => return Err(ParseError::new(ACTION, format!("{tokens:?}"))),
    })
}

/// Evaluates a literal or a field. A missing field is null.
fn operand(token: &Token<'_>, dot: Option<&Value>) -> Result<Value, ParseError> {
    let path = match token {
        Token::Word(word) => return Err(ParseError::new(ACTION, *word)),
        Token::Literal(value) => return Ok(value.clone()),
        Token::Field(path) => path.split('.').filter(|name| !name.is_empty()),
    };
    let normalize = |name: &str| name.replace('_', "").to_lowercase();
    let mut value = dot.unwrap_or(&Value::Null);
    for name in path {
        let mut fields = value.as_object().into_iter().flatten();
        match fields.find(|(known, _)| normalize(known) == normalize(name)) {
            Some((_, field)) => value = field,
            None => return Ok(Value::Null),
        }
    }
    Ok(value.clone())
}

/// Returns whether `value` is truthy. As in Go, null, `false`, zero and empty values are not.
fn is_true(value: &Value) -> bool {
    match value {
        Value::Null => false,
        Value::Bool(value) => *value,
        Value::Number(number) => number.as_f64() != Some(0.0),
        Value::String(text) => !text.is_empty(),
        Value::Array(all) => !all.is_empty(),
        Value::Object(all) => !all.is_empty(),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;

    fn rendered(template: &str) -> String {
        let value = json!({
            "version": "3.0.0",
            "dns": {"domain": "weave.local", "tombstones": 2, "entries": [
                {"name": "foo", "address": "10.1.0.1"}, {"name": "bar", "address": "10.1.0.2"}]},
            "uptime_seconds": 7,
            "mesh": {"peers": [], "nickname": "<one>"},
            "ipam": null,
        });
        match render(template, &value) {
            Ok(text) => text,
            Err(error) => format!("! {error}"),
        }
    }

    #[test]
    fn templates_render_as_in_go() {
        for (template, expected) in [
            ("plain", "plain"),
            ("{{.version}}!", "3.0.0!"),
            ("{{.DNS.Domain}} {{ .UptimeSeconds }}", "weave.local 7"),
            ("{{.nothing.at.all}}", "<no value>"),
            (
                "{{range .dns.entries}}{{.name}}={{.address}}{{\"\\t{{}}\"}}{{end}}",
                "foo=10.1.0.1\t{{}}bar=10.1.0.2\t{{}}",
            ),
            ("{{range .mesh.peers}}x{{else}}nobody{{end}}", "nobody"),
            ("{{range .ipam}}x{{end}}", ""),
            (
                "{{if .ipam}}yes{{else if .dns}}names{{else}}no{{end}}",
                "names",
            ),
            (
                "{{range .dns.entries}}{{if eq .name \"bar\"}}{{.address}}{{end}}{{end}}",
                "10.1.0.2",
            ),
            ("{{if ne .dns.tombstones 2}}some{{else}}two{{end}}", "two"),
            (
                "{{len .dns.entries}} {{len .version}} {{len .ipam}}",
                "2 5 0",
            ),
            (
                "{{json .dns.entries}}",
                r#"[{"address":"10.1.0.1","name":"foo"},{"address":"10.1.0.2","name":"bar"}]"#,
            ),
        ] {
            assert_eq!(rendered(template), expected, "{template}");
        }
    }

    #[test]
    fn invalid_templates_are_rejected() {
        for (template, expected) in [
            ("{{", "expected a field"),
            ("{{.a", "expected a field"),
            ("{{}}", "expected a field"),
            ("{{nonsense .a}}", "nonsense"),
            ("{{.version .dns}}", "expected a field"),
            ("{{\"open}}", "expected a field"),
            ("{{$x}}", "$x"),
            ("{{if .a}}", "expected {{end}}"),
            ("{{if .a}}{{else}}{{else}}{{end}}", "expected {{end}}"),
            ("{{end}}", "without a block"),
            ("{{range .version}}{{end}}", "a list after `range`"),
            ("{{len 5}}", "after `len`"),
        ] {
            let shown = rendered(template);
            assert!(shown.contains(expected), "{template}: {shown}");
        }
        let nested = "{{if 1}}".repeat(100_000);
        assert!(rendered(&nested).contains("expected at most"));
        let nested = "{{if 1}}{{else ".repeat(100_000);
        rendered(&nested);
    }

    proptest! {
        #[test]
        fn no_template_panics(parts in proptest::collection::vec(
            "(\\{\\{|\\}\\}|\\.dns|range |if |end|else|eq |[ (|)\"-]|len|[a-z1é])", 0..20,
        )) {
            rendered(&parts.concat());
        }
    }
}
