//! Interpreter for the subset of Go's `text/template` that `weave report --format` supports:
//! fields, `range`, `if`, `else`, and the functions `eq`, `ne`, `len` and `json`.
//!
//! Field lookup ignores case and underscores, so `.DNS.Entries` matches `dns.entries`.

use serde_json::{Deserializer, Value};
use weave_common::types::ParseError;

/// Maximum nesting depth of blocks.
const MAX_DEPTH: usize = 64;

/// Description of a valid action, for error messages.
const ACTION: &str =
    "a field such as .version, a quoted string, `eq`, `ne`, `len`, `json`, `if` or `range`";

/// Renders `template` with `value` as its data.
pub(in crate::cli) fn render(template: &str, value: &Value) -> Result<String, ParseError> {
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
        // Blocks are parsed by recursion, which must not overflow the stack.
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

    /// Executes an action. For `if` and `range`, this includes everything up to their `end`.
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
            [Token::Word("range"), over] => self.range(over, dot, depth),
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

    /// Renders the following block once for each element, or its `else` branch if there are none.
    fn range(
        &mut self,
        over: &Token<'a>,
        dot: Option<&Value>,
        depth: usize,
    ) -> Result<(), ParseError> {
        let elements: Vec<Value> = match operand(over, dot)? {
            Value::Null => Vec::new(),
            Value::Array(elements) => elements,
            Value::Object(fields) => fields.into_iter().map(|(_, value)| value).collect(),
            other => return Err(ParseError::new("a list after `range`", other.to_string())),
        };
        if elements.is_empty() {
            return self.branches(None, dot, depth);
        }

        // There is no syntax tree, so each iteration parses the block again.
        let block = self.rest;
        for element in &elements {
            self.rest = block;
            self.branches(Some(element), None, depth)?;
        }
        Ok(())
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

    /// Tokenises the current action and consumes its closing `}}`.
    fn tokens(&mut self) -> Result<Vec<Token<'a>>, ParseError> {
        let mut tokens = Vec::new();
        loop {
            self.rest = self.rest.trim_start();
            if let Some(after) = self.rest.strip_prefix("}}") {
                self.rest = after;
                return Ok(tokens);
            }

            let (token, rest) = split_token(self.rest)?;
            tokens.push(token);
            self.rest = rest;
        }
    }
}

/// Splits `input` into its first token and the text after it.
fn split_token(input: &str) -> Result<(Token<'_>, &str), ParseError> {
    // Literals use JSON syntax.
    let mut literals = Deserializer::from_str(input).into_iter::<Value>();
    if let Some(Ok(literal)) = literals.next() {
        return Ok((Token::Literal(literal), &input[literals.byte_offset()..]));
    }

    let is_word_char = |c: char| c.is_alphanumeric() || c == '.' || c == '_';
    let end = input.find(|c| !is_word_char(c)).unwrap_or(input.len());
    let (word, rest) = input.split_at(end);

    if word.is_empty() {
        Err(ParseError::new(ACTION, input))
    } else if word.starts_with('.') {
        Ok((Token::Field(word), rest))
    } else {
        Ok((Token::Word(word), rest))
    }
}

/// Evaluates an expression. If `dot` is `None`, all fields are null.
fn value(tokens: &[Token<'_>], dot: Option<&Value>) -> Result<Value, ParseError> {
    use Token::Word;

    match tokens {
        [Word("eq"), left, right] => Ok(Value::Bool(operand(left, dot)? == operand(right, dot)?)),
        [Word("ne"), left, right] => Ok(Value::Bool(operand(left, dot)? != operand(right, dot)?)),
        [Word("json"), argument] => Ok(Value::String(operand(argument, dot)?.to_string())),
        [Word("len"), argument] => length(&operand(argument, dot)?).map(Value::from),
        [token] => operand(token, dot),
        _ => Err(ParseError::new(ACTION, format!("{tokens:?}"))),
    }
}

fn length(value: &Value) -> Result<usize, ParseError> {
    match value {
        Value::Null => Ok(0),
        Value::String(text) => Ok(text.len()),
        Value::Array(elements) => Ok(elements.len()),
        Value::Object(fields) => Ok(fields.len()),
        other => Err(ParseError::new(
            "a list or a string after `len`",
            other.to_string(),
        )),
    }
}

/// Evaluates a literal or a field. A missing field is null.
fn operand(token: &Token<'_>, dot: Option<&Value>) -> Result<Value, ParseError> {
    let path = match token {
        Token::Word(word) => return Err(ParseError::new(ACTION, *word)),
        Token::Literal(value) => return Ok(value.clone()),
        Token::Field(path) => path.split('.').filter(|name| !name.is_empty()),
    };

    let normalise = |name: &str| name.replace('_', "").to_lowercase();
    let mut value = dot.unwrap_or(&Value::Null);
    for name in path {
        let mut fields = value.as_object().into_iter().flatten();
        match fields.find(|(known, _)| normalise(known) == normalise(name)) {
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
        Value::Array(elements) => !elements.is_empty(),
        Value::Object(fields) => !fields.is_empty(),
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
