//! Derives the [`Stage`] of each running container, for all features that choose among replicas.

use tokio::sync::watch;
use weave_common::stage::Stage;
use weave_dns::{Dns, Verdicts};
use weave_docker::mirror::{Container, Containers};

/// Adds what weaveDNS has decided to what Docker reports.
#[derive(Debug)]
pub(crate) struct Stages {
    /// `None` without weaveDNS, in which case no container stands by.
    verdicts: Option<(watch::Receiver<Verdicts>, Verdicts)>,
}

impl Stages {
    pub(crate) fn new(dns: Option<&Dns>) -> Self {
        let verdicts = dns.map(|dns| (dns.verdicts(), Verdicts::new()));
        Self { verdicts }
    }

    /// Reads the latest verdicts. Returns whether they have changed.
    pub(crate) fn refresh(&mut self) -> bool {
        let Some((receiver, known)) = &mut self.verdicts else {
            return false;
        };
        let latest = receiver.borrow_and_update();
        let has_changed = *known != *latest;
        if has_changed {
            known.clone_from(&latest);
        }
        has_changed
    }

    /// Waits until a [`refresh`](Self::refresh) is due. Returns `None` if none ever will be.
    pub(crate) async fn changed(&mut self) -> Option<()> {
        self.verdicts.as_mut()?.0.changed().await.ok()
    }

    /// Returns the stage of one of the `running` containers.
    pub(crate) fn of(&self, running: &Containers, container: &Container) -> Stage {
        let stage = running.stage(container);
        match &self.verdicts {
            Some((_, known)) if !container.is_task() => {
                stage.with_verdict(known.get(&container.id).copied())
            }
            _ => stage,
        }
    }
}
