//! Refuses a new container that would stand by, although it plainly expects clients.
//!
//! This only spares the user a surprise. A container that starts all the same gets no clients.

use weave_common::types::SegmentId;

use super::judge::{Decision, Request};
use super::profile::Profile;
use super::report::Owner;
use crate::answer::Zone;
use crate::local::{LocalContainer, own_names};
use crate::name::registered_name;
use crate::record::Binding;

/// A container that is about to start for the first time, on one of its networks.
#[derive(Debug, Clone)]
pub struct NewContainer {
    /// The container's name.
    pub name: String,
    /// Its hostname, and its aliases on the network.
    pub aliases: Vec<String>,
    /// The network's segment.
    pub segment: SegmentId,
    /// Its service and its data.
    pub profile: Profile,
    /// Whether it asks for clients from a published port or a catalog.
    pub is_advertised: bool,
}

/// A name that a [`NewContainer`] would not get.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NameTaken {
    /// The name, without the domain.
    pub name: String,
    /// Who has it, or had it last.
    pub owner: Option<Owner>,
    /// Whether a running container has the name.
    pub is_served: bool,
}

impl Zone {
    /// Returns the names that a new container would be denied.
    pub(super) fn withheld_from(&self, new: &NewContainer) -> Vec<Request> {
        let names = new.aliases.iter().chain([&new.name]);
        let names = names.filter_map(|name| registered_name(name, &self.domain));
        let container = LocalContainer {
            name: new.name.clone(),
            bindings: vec![Binding {
                segment: Some(new.segment.clone()),
                addresses: Vec::new(),
                names: names.collect(),
            }],
            profile: Some(new.profile.clone()),
            ..LocalContainer::default()
        };

        let mut requests = self.decide(Some(&container), &own_names(&container));
        requests.retain(|request| request.decision == Decision::Withheld);
        requests
    }

    /// Fails if a new container must not start. It can then be the target of a move.
    pub(crate) fn admit(&mut self, new: &NewContainer) -> Result<(), NameTaken> {
        // Clients mostly use an alias, so the error prefers that.
        let mut withheld = self.withheld_from(new);
        withheld.sort_by_key(|request| request.key.is_name_of(&new.name));
        let Some(first) = withheld.first() else {
            return Ok(());
        };

        let is_served = |request: &Request| !self.entries_for(&request.key).is_empty();
        let has_service = new.profile.service.is_some();
        let named = withheld.iter().find(|one| one.key.is_name_of(&new.name));
        let cause = match named.filter(|_| !has_service) {
            _ if new.is_advertised => first,
            Some(named) if is_served(named) || !may_be_generated(&new.name) => named,
            _ if withheld.iter().any(is_served) => return Ok(()),
            Some(_) if withheld.len() == 1 => return Ok(()),
            _ => first,
        };

        let taken = NameTaken {
            name: self.short_name(&cause.key.name).to_owned(),
            owner: self.owner(&cause.key),
            is_served: is_served(cause),
        };
        for Request { key, source, .. } in &withheld {
            self.owners.own.handle_refused(source.candidate(key, false));
        }
        self.owners.unjudged.insert(String::new());
        Err(taken)
    }
}

/// Returns whether a name has the form of those that Docker makes up, such as `eager_hopper`. Another
/// host may have drawn the same one for a job that has long ended.
fn may_be_generated(name: &str) -> bool {
    let is_word = |word: &str| word.bytes().all(|byte| byte.is_ascii_lowercase());
    let words = name.split_once('_');
    words.is_some_and(|(adjective, surname)| is_word(adjective) && is_word(surname))
}
