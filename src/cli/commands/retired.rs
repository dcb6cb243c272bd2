//! Migration hints for Weave Net 2.x commands that have been removed.

use std::ffi::{OsStr, OsString};

/// Returns an error message with the replacement, if `args` uses a removed command or flag.
pub(in crate::cli) fn explain(args: &[OsString]) -> Option<String> {
    let command = args.get(1)?.to_str()?;
    let rest = &args[2..];

    if command == "--local" {
        return Some(format!(
            "`--local` has been removed, because all commands run locally; use: weave {}",
            rest.join(OsStr::new(" ")).to_string_lossy()
        ));
    }

    if command == "attach" && rest.iter().any(|arg| is_hosts_flag(arg)) {
        return Some(
            "`weave attach` no longer modifies /etc/hosts; use `docker run --add-host` or \
             `weave dns-add`"
                .to_owned(),
        );
    }

    let hint = match command {
        "run" => "use: docker run --net=weave ...",
        "start" | "restart" => {
            "use `docker start` or `docker restart`, which reattach containers automatically"
        }
        "setup-cni" | "bridge-type" => "this version does not support Kubernetes or Open vSwitch",
        "attach-bridge" => "to route to a network from the host, use: weave expose",
        "docker-bridge-ip" => "use: docker network inspect bridge",
        _ => return None,
    };
    Some(format!("`weave {command}` has been removed; {hint}"))
}

fn is_hosts_flag(arg: &OsStr) -> bool {
    let bytes = arg.as_encoded_bytes();
    bytes == b"--rewrite-hosts" || bytes.starts_with(b"--add-host")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removed_commands_print_their_replacement() {
        let hint = |line: &str| {
            let args: Vec<_> = line.split(' ').map(OsString::from).collect();
            explain(&args)
        };
        assert!(
            hint("weave run 10.2.1.1/24 -ti ubuntu")
                .unwrap()
                .contains("--net=weave")
        );
        assert!(hint("weave attach-bridge").unwrap().contains("expose"));
        assert!(
            hint("weave --local status dns")
                .unwrap()
                .ends_with("weave status dns")
        );
        assert!(
            hint("weave attach --rewrite-hosts c3")
                .unwrap()
                .contains("docker run --add-host")
        );
        assert_eq!(hint("weave attach c3"), None);
        assert_eq!(hint("weave status"), None);
        assert_eq!(hint("weave"), None);
    }
}
