//! JSON forms of standard types whose derived form would expose Rust's, for `#[serde(with)]`.

/// A [`Duration`](std::time::Duration) as a fractional number of seconds.
pub mod seconds {
    use std::time::Duration;

    use serde::{Deserialize, Deserializer, Serializer, de};

    /// Writes this form.
    pub fn serialize<S: Serializer>(duration: &Duration, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_f64(duration.as_secs_f64())
    }

    /// Reads this form.
    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Duration, D::Error> {
        let seconds = f64::deserialize(deserializer)?;
        Duration::try_from_secs_f64(seconds).map_err(de::Error::custom)
    }
}

/// An optional [`Duration`](std::time::Duration) as a fractional number of seconds, or `null`.
pub mod optional_seconds {
    use std::time::Duration;

    use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

    /// Writes this form.
    pub fn serialize<S: Serializer>(
        duration: &Option<Duration>,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        let seconds = duration.as_ref().map(Duration::as_secs_f64);
        seconds.serialize(serializer)
    }

    /// Reads this form.
    pub fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Option<Duration>, D::Error> {
        let seconds = Option::<f64>::deserialize(deserializer)?;
        let duration = seconds.map(Duration::try_from_secs_f64).transpose();
        duration.map_err(de::Error::custom)
    }
}

/// The result of binding a socket as two fields, of which exactly one is `null`. Use it together
/// with `#[serde(flatten)]`.
pub mod listening {
    use std::net::SocketAddr;

    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    /// The address of a listening socket, or the reason why there is none.
    #[derive(Serialize, Deserialize)]
    #[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
    pub struct Fields {
        /// The address of the socket, unless it is not listening.
        listening: Option<SocketAddr>,
        /// Why the socket is not listening, if it is not.
        listen_error: Option<String>,
    }

    /// Writes this form.
    pub fn serialize<S: Serializer>(
        result: &Result<SocketAddr, String>,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        let fields = Fields {
            listening: result.as_ref().ok().copied(),
            listen_error: result.as_ref().err().cloned(),
        };
        fields.serialize(serializer)
    }

    /// Reads this form.
    pub fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Result<SocketAddr, String>, D::Error> {
        let fields = Fields::deserialize(deserializer)?;
        Ok(fields
            .listening
            .ok_or(fields.listen_error.unwrap_or_default()))
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;
    use std::time::Duration;

    use serde::{Deserialize, Serialize};
    use serde_json::json;

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Example {
        #[serde(flatten, with = "super::listening")]
        listening: Result<SocketAddr, String>,
        #[serde(with = "super::optional_seconds")]
        rtt_seconds: Option<Duration>,
    }

    #[test]
    fn results_and_durations_are_plain_fields() {
        let up = Example {
            listening: Ok("192.0.2.1:53".parse().unwrap()),
            rtt_seconds: Some(Duration::from_micros(412)),
        };
        let down = Example {
            listening: Err("in use".to_owned()),
            rtt_seconds: None,
        };

        for (example, json) in [
            (
                up,
                json!({"listening": "192.0.2.1:53", "listen_error": null, "rtt_seconds": 0.000412}),
            ),
            (
                down,
                json!({"listening": null, "listen_error": "in use", "rtt_seconds": null}),
            ),
        ] {
            assert_eq!(serde_json::to_value(&example).unwrap(), json);
            assert_eq!(serde_json::from_value::<Example>(json).unwrap(), example);
        }
    }
}
