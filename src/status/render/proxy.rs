//! `weave status proxy`: the Docker API proxy's listeners and counters.

use weave_proxy::ListenerStatus;

use super::text::Text;
use crate::status::Report;

pub(super) fn proxy(report: &Report, text: &mut Text) {
    let Some(proxy) = &report.proxy else {
        text.add_line("the Docker API proxy is off: run `weave launch-proxy` to start it");
        return;
    };

    for listener in &proxy.listeners {
        text.add_line(match &listener.error {
            None => format!("serving {}{}", listener.address, with_tls(listener)),
            Some(error) => format!("not serving {}: {error}", listener.address),
        });
    }

    text.add_line(format!("clients: {}", proxy.connections));
    text.add_line(format!(
        "containers: {} attached, {} skipped, {} refused",
        proxy.attached, proxy.skipped, proxy.refused
    ));
}

fn with_tls(listener: &ListenerStatus) -> String {
    match (&listener.stale, listener.tls) {
        (_, false) => String::new(),
        (None, true) => " with TLS".to_owned(),
        (Some(error), true) => format!(" with TLS, using its previous certificates: {error}"),
    }
}
