//! Model of the steps that only a start on a named network has. There Docker makes the veth, and
//! weave adopts it.

use weave_containers::{
    AddressRequest, CallId, DockerNetworkId, EndpointId, JoiningContainer, StartOutcome,
    StartRefusal, StartStep, StartingContainer, TrackerEvent,
};
use weave_ports::{Occupant, PortId};
use weave_types::address::Cidr;

use super::Host;
use super::daemon::directory_of;
use super::engine::{Attachment, Container, EngineGeneration, Port, PortPlace};

impl Host {
    /// Returns whether a container has to wait for another one, because Docker makes one endpoint
    /// of a network at a time.
    pub(super) fn is_network_busy(&self) -> bool {
        let mut ports = self.containers.iter().filter_map(Container::port);

        ports.any(|port| port.place == PortPlace::Promised)
    }

    pub(super) fn call_request_address(&mut self, index: usize) {
        let call = CallId(self.number());
        let host_has_rules = self.has_rules();
        let has_policy = self.has_policy;

        let container = &mut self.containers[index];
        let endpoint = EndpointId::new(format!("n{}", container.address));
        let is_restricted = container.is_sandbox || (container.is_selected && has_policy);

        let run = container.run.as_mut().unwrap();
        run.call = Some(call);
        run.needs_protection = is_restricted && container.has_other_network;
        run.port = Some(Port::new(
            PortId(run.pid),
            endpoint.clone(),
            PortPlace::Promised,
        ));

        let request = AddressRequest {
            endpoint,
            network_id: DockerNetworkId::new("shop"),
            address: Cidr {
                addr: container.address.into(),
                prefix_len: 24,
            },
            mac: [2; 6],
            host_has_rules,
        };
        self.call(call, TrackerEvent::RequestAddress { call, request });
    }

    /// Returns the indices of the containers that Docker is starting on the named network, with or
    /// without a namespace.
    fn starting_on_bridge(&self, has_namespace: bool) -> Vec<usize> {
        let is_starting = |container: &Container| {
            container.is_locked()
                && container.run.as_ref().is_some_and(|run| {
                    let is_adopted = run.port.as_ref().is_some_and(Port::is_on_weave);
                    run.attachment == Attachment::Bridge
                        && run.has_namespace == has_namespace
                        && !is_adopted
                })
        };

        (0..self.containers.len())
            .filter(|index| is_starting(&self.containers[*index]))
            .collect()
    }

    fn facts_about(&self, index: usize) -> StartingContainer {
        let container = &self.containers[index];

        StartingContainer {
            id: container.id.clone(),
            name: container.id.to_string(),
            gets_namespace_first: self.generation == EngineGeneration::Docker28,
            limits_lookups: container.is_sandbox,
            is_restricted: container.is_sandbox || (container.is_selected && self.has_policy),
            has_other_networks: container.has_other_network,
            objection: container.obstacle().map(StartRefusal::Obstacle),
        }
    }

    fn facts_about_starting(&self, has_namespace: bool) -> Vec<StartingContainer> {
        let starting = self.starting_on_bridge(has_namespace).into_iter();

        starting.map(|index| self.facts_about(index)).collect()
    }

    /// Returns the result of a step for the container with this index; `None` if the step has to
    /// wait.
    pub(super) fn bridge_step(&mut self, index: usize, step: &StartStep) -> Option<StartOutcome> {
        match step {
            StartStep::FindStarting { .. } => {
                return Some(StartOutcome::Starting(self.facts_about_starting(true)));
            }
            StartStep::FindHidden { .. } => {
                return Some(StartOutcome::Hidden(self.facts_about_starting(false)));
            }
            StartStep::GuardStarting => {
                for index in self.starting_on_bridge(true) {
                    let is_restricted = self.facts_about(index).is_restricted;
                    self.containers[index].run.as_mut().unwrap().has_guard |= is_restricted;
                }
            }
            StartStep::ServeStarting => {
                for index in self.starting_on_bridge(true) {
                    self.containers[index]
                        .run
                        .as_mut()
                        .unwrap()
                        .has_dns_redirect = true;
                }
            }
            StartStep::ClaimVeth if self.containers[index].port()?.place == PortPlace::Promised => {
                return None;
            }
            StartStep::FindOwner => return self.find_owner(index),
            StartStep::Adopt { .. } => {
                let is_open = self.adopt(index)?;
                return Some(self.start_outcome(index, step, is_open));
            }
            _ => {}
        }

        Some(StartOutcome::Done)
    }

    fn find_owner(&self, index: usize) -> Option<StartOutcome> {
        let container = &self.containers[index];
        let run = container.run.as_ref()?;

        // Docker 28 shows the owner only by moving the veth.
        if self.generation == EngineGeneration::Docker28 && !container.port()?.has_arrived {
            return None;
        }

        Some(StartOutcome::Identified(JoiningContainer {
            id: container.id.clone(),
            directory: directory_of(&container.id),
            is_sandbox: container.is_sandbox,
            obstacle: container.obstacle(),
            has_rate: container.has_rate,
            is_running: false,
            has_namespace: run.has_namespace,
        }))
    }

    /// Moves a container's veth to the weave bridge, and has it opened. Returns whether that has
    /// succeeded; `None` while the step has to wait.
    pub(super) fn adopt(&mut self, index: usize) -> Option<bool> {
        let port = self.containers[index].port_mut()?;

        if !port.is_on_weave() {
            port.place = PortPlace::WeaveBridge;
            port.is_unfinished = true;
            port.has_saved_labels = true;
            self.await_description(index);
        }

        self.admit(index, Occupant::Described)
    }
}
