//! What we ask the Engine to do: to networks, to containers, and to the managed plugin.

use std::time::Duration;

use bytes::Bytes;
use hyper::Method;
use serde_json::{Value, json};

use super::{Engine, EngineError, JSON, escape};

/// How long the Engine may take to change a network, or to remove a container.
const DEADLINE: Duration = Duration::from_secs(20);

/// How long the Engine may take to store a plugin, or to start or stop one.
const PLUGIN_DEADLINE: Duration = Duration::from_secs(120);

/// How long the Engine waits for an answer of the plugin, in seconds: as long as its own client says.
const PLUGIN_TIMEOUT: u32 = 30;

impl Engine {
    /// Removes a container that does not run.
    pub async fn remove_container(&self, name: &str) -> Result<(), EngineError> {
        let path = format!("/containers/{}?force=true", escape(name));
        self.change(Method::DELETE, &path, &Value::Null).await
    }

    /// Starts a container, unless it is already running.
    pub async fn start_container(&self, name: &str) -> Result<(), EngineError> {
        let path = format!("/containers/{}/start", escape(name));
        match self.change(Method::POST, &path, &Value::Null).await {
            Err(EngineError::Refused { status: 304, .. }) => Ok(()),
            result => result,
        }
    }

    /// Creates a network out of the body of `POST /networks/create`.
    pub async fn create_network(&self, definition: &Value) -> Result<(), EngineError> {
        self.change(Method::POST, "/networks/create", definition)
            .await
    }

    /// Gives a container an endpoint on a network; one that does not run gets it when it starts.
    pub async fn connect_container(
        &self,
        network: &str,
        container: &str,
        endpoint: &Value,
    ) -> Result<(), EngineError> {
        let path = format!("/networks/{}/connect", escape(network));
        let body = json!({"Container": container, "EndpointConfig": endpoint});
        self.change(Method::POST, &path, &body).await
    }

    /// Takes a container's endpoint on a network away.
    pub async fn disconnect_container(
        &self,
        network: &str,
        container: &str,
    ) -> Result<(), EngineError> {
        let path = format!("/networks/{}/disconnect", escape(network));
        let body = json!({ "Container": container });
        self.change(Method::POST, &path, &body).await
    }

    /// Removes a network.
    pub async fn remove_network(&self, name: &str) -> Result<(), EngineError> {
        let path = format!("/networks/{}", escape(name));
        self.change(Method::DELETE, &path, &Value::Null).await
    }

    /// Makes a plugin out of a tar archive with its manifest and its root directory.
    pub async fn create_plugin(&self, name: &str, archive: Bytes) -> Result<(), EngineError> {
        let path = format!("/plugins/create?name={name}");
        let engine = self.with_patience(PLUGIN_DEADLINE);
        let made = engine.call(Method::POST, &path, "application/x-tar", archive);
        made.await.map(drop)
    }

    /// Changes settings of a plugin that is disabled, each as `NAME=VALUE`.
    pub async fn set_plugin(&self, name: &str, settings: &[String]) -> Result<(), EngineError> {
        let path = format!("/plugins/{name}/set");
        self.change(Method::POST, &path, &json!(settings)).await
    }

    /// Starts a plugin, now and whenever the Engine starts.
    pub async fn enable_plugin(&self, name: &str) -> Result<(), EngineError> {
        let path = format!("/plugins/{name}/enable?timeout={PLUGIN_TIMEOUT}");
        self.change(Method::POST, &path, &Value::Null).await
    }

    /// Stops a plugin, also where networks use it.
    pub async fn disable_plugin(&self, name: &str) -> Result<(), EngineError> {
        let path = format!("/plugins/{name}/disable?force=1");
        self.change(Method::POST, &path, &Value::Null).await
    }

    /// Stops a plugin and removes it.
    pub async fn remove_plugin(&self, name: &str) -> Result<(), EngineError> {
        let path = format!("/plugins/{name}?force=1");
        self.change(Method::DELETE, &path, &Value::Null).await
    }

    /// Makes a call that has no answer of interest, with this body unless it is `null`.
    async fn change(&self, method: Method, path: &str, body: &Value) -> Result<(), EngineError> {
        let deadline = match path.starts_with("/plugins/") {
            true => PLUGIN_DEADLINE,
            false => DEADLINE,
        };
        let body = match body {
            Value::Null => Bytes::new(),
            body => body.to_string().into(),
        };
        let engine = self.with_patience(deadline);
        engine.call(method, path, JSON, body).await.map(drop)
    }

    /// The same client with at least this time limit.
    fn with_patience(&self, deadline: Duration) -> Self {
        self.clone().with_deadline(deadline.max(self.deadline))
    }
}
