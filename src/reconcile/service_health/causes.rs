//! Reduces Docker's errors to the kind of failure.
//!
//! Every local user of every host can read an outage. Docker's own text quotes commands, mount
//! options and whatever an image has chosen, so that stays where only root can read it.

/// Phrases of Docker's and swarm's errors, in lower case, each with its kind. The first that occurs
/// counts, so those of the errors that quote arbitrary text come first.
const KINDS: [(&str, &str); 23] = [
    ("executable file not found", "executable file not found"),
    ("exec: ", "its command cannot be executed"),
    ("exec format error", "its command cannot be executed"),
    ("unable to find user", "its user does not exist"),
    ("mount ", "a mount has failed"),
    ("mounting ", "a mount has failed"),
    ("no such image", "its image is missing"),
    // Swarm counts the nodes that each reason rules out, and constraints are meant to do that.
    ("missing plugin", "no suitable node (missing plugin)"),
    (
        "insufficient resources",
        "no suitable node (insufficient resources)",
    ),
    (
        "constraints not satisfied",
        "no suitable node (constraints not satisfied)",
    ),
    ("no suitable node", "no suitable node"),
    ("unhealthy container", "its health check fails"),
    ("port is already allocated", "its port is in use"),
    ("address already in use", "its address or port is in use"),
    ("no available ip", "its network has no free address"),
    ("no space left on device", "the disk is full"),
    ("would get no clients", "its name belongs to other data"),
    (
        "works.weave.",
        "Weave Net has refused its labels or options",
    ),
    ("networkdriver.", "a network driver has refused it"),
    ("ipamdriver.", "it has got no address"),
    ("plugin", "a plugin is not available"),
    ("network", "its network is missing or has failed"),
    ("oci runtime", "the container runtime has failed"),
];

/// Returns the kind of failure that `error` describes, in words that are our own.
pub(super) fn summarise(error: &str) -> String {
    let code = error.strip_prefix("task: non-zero exit (");
    let code = code.and_then(|rest| rest.split_once(')'));
    if let Some(Ok(code)) = code.map(|(code, _)| code.parse::<u8>()) {
        return format!("exit code {code}");
    }

    let error = error.to_lowercase();
    let kind = KINDS.iter().find(|(phrase, _)| error.contains(phrase));
    kind.map_or("Docker reports an error", |(_, kind)| kind)
        .to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_of_the_error_is_repeated() {
        for (error, expected) in [
            (
                "OCI runtime create failed: exec: \"redis --requirepass hunter2\": executable file \
                 not found in $PATH",
                "executable file not found",
            ),
            (
                "network 5f1c not found",
                "its network is missing or has failed",
            ),
            ("task: non-zero exit (3): hunter2", "exit code 3"),
            ("task: non-zero exit (hunter2)", "Docker reports an error"),
        ] {
            assert_eq!(summarise(error), expected);
        }
    }
}
