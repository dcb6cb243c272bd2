//! Engine API requests that modify networks, containers and the managed plugin.

use std::time::Duration;

use bytes::Bytes;
use hyper::Method;
use serde_json::{Value, json};

use super::{Engine, EngineError, JSON, escape};

/// Timeout for requests that modify a network or a container.
const MODIFY_TIMEOUT: Duration = Duration::from_secs(20);

/// Timeout for creating, enabling or disabling a plugin.
const PLUGIN_OPERATION_TIMEOUT: Duration = Duration::from_secs(120);

/// The Engine's timeout for calls to the plugin, in seconds. Matches the Docker CLI's default.
const PLUGIN_CALL_TIMEOUT_SECS: u32 = 30;

impl Engine {
    /// Starts a stopped container.
    pub async fn start_container(&self, name: &str) -> Result<(), EngineError> {
        let path = format!("/containers/{}/start", escape(name));
        self.modify(Method::POST, &path, &Value::Null).await
    }

    /// Force-removes a container.
    pub async fn remove_container(&self, name: &str) -> Result<(), EngineError> {
        let path = format!("/containers/{}?force=true", escape(name));
        self.modify(Method::DELETE, &path, &Value::Null).await
    }

    /// Creates a network. `definition` is the body of `POST /networks/create`.
    pub async fn create_network(&self, definition: &Value) -> Result<(), EngineError> {
        self.modify(Method::POST, "/networks/create", definition)
            .await
    }

    /// Connects a container to a network. A stopped container gets its endpoint when it starts.
    pub async fn connect_container(
        &self,
        network: &str,
        container: &str,
        endpoint: &Value,
    ) -> Result<(), EngineError> {
        let path = format!("/networks/{}/connect", escape(network));
        let body = json!({"Container": container, "EndpointConfig": endpoint});
        self.modify(Method::POST, &path, &body).await
    }

    /// Disconnects a container from a network.
    pub async fn disconnect_container(
        &self,
        network: &str,
        container: &str,
    ) -> Result<(), EngineError> {
        let path = format!("/networks/{}/disconnect", escape(network));
        let body = json!({ "Container": container });
        self.modify(Method::POST, &path, &body).await
    }

    /// Removes a network.
    pub async fn remove_network(&self, name: &str) -> Result<(), EngineError> {
        let path = format!("/networks/{}", escape(name));
        self.modify(Method::DELETE, &path, &Value::Null).await
    }

    /// Creates a plugin from a tar archive that contains its manifest and root file system.
    pub async fn create_plugin(&self, name: &str, archive: Bytes) -> Result<(), EngineError> {
        let path = format!("/plugins/create?name={name}");
        self.with_min_timeout(PLUGIN_OPERATION_TIMEOUT)
            .call(Method::POST, &path, "application/x-tar", archive)
            .await?;
        Ok(())
    }

    /// Changes the settings of a disabled plugin. Each setting has the form `NAME=VALUE`.
    pub async fn set_plugin(&self, name: &str, settings: &[String]) -> Result<(), EngineError> {
        let path = format!("/plugins/{name}/set");
        self.modify(Method::POST, &path, &json!(settings)).await
    }

    /// Enables a plugin, which starts it now and whenever the Engine starts.
    pub async fn enable_plugin(&self, name: &str) -> Result<(), EngineError> {
        let path = format!("/plugins/{name}/enable?timeout={PLUGIN_CALL_TIMEOUT_SECS}");
        self.modify(Method::POST, &path, &Value::Null).await
    }

    /// Disables a plugin, even if networks still use it.
    pub async fn disable_plugin(&self, name: &str) -> Result<(), EngineError> {
        let path = format!("/plugins/{name}/disable?force=1");
        self.modify(Method::POST, &path, &Value::Null).await
    }

    /// Stops a plugin and removes it.
    pub async fn remove_plugin(&self, name: &str) -> Result<(), EngineError> {
        let path = format!("/plugins/{name}?force=1");
        self.modify(Method::DELETE, &path, &Value::Null).await
    }

    /// Sends a request and discards the response body. A `null` request body is omitted.
    async fn modify(&self, method: Method, path: &str, body: &Value) -> Result<(), EngineError> {
        let timeout = if path.starts_with("/plugins/") {
            PLUGIN_OPERATION_TIMEOUT
        } else {
            MODIFY_TIMEOUT
        };
        let body = match body {
            Value::Null => Bytes::new(),
            body => body.to_string().into(),
        };

        let engine = self.with_min_timeout(timeout);
        engine.call(method, path, JSON, body).await?;
        Ok(())
    }

    /// Returns a client whose request timeout is at least `timeout`.
    fn with_min_timeout(&self, timeout: Duration) -> Self {
        self.clone().with_timeout(timeout.max(self.timeout))
    }
}
