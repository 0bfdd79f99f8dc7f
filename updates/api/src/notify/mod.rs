//! Converts the URL for notifications to HTTP requests. The URL is that of a webhook, or a service URL
//! of shoutrrr 0.8, which kured accepts in `--notify-url`.

mod request;
mod service_url;
mod services;
mod target;
#[cfg(test)]
mod tests;

pub use request::NotifyRequest;
pub use service_url::InvalidNotifyUrl;
pub use target::NotifyTarget;
