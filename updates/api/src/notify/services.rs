//! The table of notification services, with the request and the size limit of each.

use http::header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE};
use http::{HeaderMap, HeaderName, HeaderValue, Method};
use serde_json::{Map, Value, json};

use super::request::{Payload, Recipient, TemplateScope};
use super::service_url::{InvalidNotifyUrl, ServiceUrl, parse_flag};

type Result<T> = std::result::Result<T, InvalidNotifyUrl>;

pub(super) struct Service {
    pub(super) schemes: &'static [&'static str],
    pub(super) format: &'static str,
    /// The names of the valid parameters, separated by spaces. `None` if the receiver gets the other
    /// parameters.
    pub(super) parameters: Option<&'static str>,
    /// The maximum size of a message in bytes of UTF-8, which are never fewer than its characters.
    pub(super) limit: usize,
    pub(super) recipients: fn(&ServiceUrl) -> Result<Vec<Recipient>>,
}

/// The smallest limit of the known services. A webhook of an unknown service can belong to Discord.
const DISCORD_LIMIT: usize = 2000;
/// The color that shoutrrr gives to a message in Discord.
const DISCORD_COLOR: u32 = 0x0050_d9ff;
/// The names of the parameters that a `generic` URL does not pass to the webhook.
const GENERIC_PARAMETERS: [&str; 7] = [
    "contenttype",
    "disabletls",
    "messagekey",
    "method",
    "template",
    "title",
    "titlekey",
];

pub(super) static SERVICES: [Service; 6] = [
    Service {
        schemes: &["https", "http"],
        format: "https://HOST/PATH",
        parameters: None,
        limit: DISCORD_LIMIT,
        recipients: |url| Ok(vec![webhook(url)]),
    },
    Service {
        schemes: &["discord"],
        format: "discord://TOKEN@WEBHOOK_ID",
        parameters: Some(
            "avatar avatarurl color colordebug colorerror colorinfo colorwarn json splitlines \
             title username",
        ),
        limit: DISCORD_LIMIT,
        recipients: discord,
    },
    Service {
        schemes: &["generic", "generic+https", "generic+http"],
        format: "generic://HOST/PATH",
        parameters: None,
        limit: DISCORD_LIMIT,
        recipients: generic,
    },
    Service {
        schemes: &["ntfy"],
        format: "ntfy://[USER:PASSWORD@]HOST/TOPIC",
        parameters: Some(
            "actions at attach cache click delay email filename firebase icon in priority scheme \
             tags title",
        ),
        // ntfy turns a message of 4,096 bytes into an attachment.
        limit: 4000,
        recipients: ntfy,
    },
    Service {
        schemes: &["slack"],
        format: "slack://hook:A-B-C@webhook, slack://xoxb:A-B-C@CHANNEL or slack://A/B/C",
        parameters: Some("botname color icon icon_emoji icon_url thread_ts title username"),
        // Slack may split a longer message.
        limit: 4000,
        recipients: slack,
    },
    Service {
        schemes: &["telegram"],
        format: "telegram://BOT_ID:TOKEN@telegram?chats=CHAT[,CHAT]",
        parameters: Some("channels chats notification parsemode preview title"),
        limit: 4096,
        recipients: telegram,
    },
];

/// Sends the payload of Slack, or the template.
fn webhook(url: &ServiceUrl) -> Recipient {
    Recipient {
        template_scope: TemplateScope::Body,
        ..Recipient::new(url.url.clone(), text_field(Map::new()))
    }
}

/// Sends one embed for all lines, because a message can have only ten embeds.
fn discord(url: &ServiceUrl) -> Result<Vec<Recipient>> {
    let is_raw = match url.path()[..] {
        [] => url.flag("json", false)?,
        ["raw"] => true,
        _ => return Err(url.malformed()),
    };
    let (id, token) = (url.host(), url.user());
    if token.is_empty() {
        return Err(url.malformed());
    }

    let color = match url.parameter(&["color"]) {
        Some(color) => {
            let digits = color.trim_start_matches("0x").trim_start_matches('#');
            u32::from_str_radix(digits, 16).map_err(|_| InvalidNotifyUrl::Value("color"))?
        }
        None => DISCORD_COLOR,
    };
    let payload = Payload::Embed {
        embed: present(json!({ "color": color, "title": url.parameter(&["title"]) })),
        fields: present(json!({
            "avatar_url": url.parameter(&["avatar", "avatarurl"]),
            "username": url.parameter(&["username"]),
        })),
    };

    let address = url.parse(&format!("https://discord.com/api/webhooks/{id}/{token}"))?;
    let mut recipient = Recipient::new(address, payload);
    if is_raw {
        recipient.template_scope = TemplateScope::BodyIfObject;
    }
    Ok(vec![recipient])
}

/// Unlike in the other services, the names of the parameters are case-sensitive. With `generic+https`
/// and `generic+http`, only the parameters for headers have an effect, and the webhook gets the names in
/// [`GENERIC_PARAMETERS`].
fn generic(url: &ServiceUrl) -> Result<Vec<Recipient>> {
    let fixed_scheme = url.url.scheme().strip_prefix("generic+");
    let mut headers = HeaderMap::new();
    let mut fields = Map::new();
    let (mut settings, mut query) = (Vec::new(), Vec::new());

    for (key, value) in url.url.query_pairs().into_owned() {
        let unescaped = key.strip_prefix("__");
        if let Some(name) = key.strip_prefix('@') {
            let header = header_name(name).zip(secret_header(&value));
            let (name, value) = header.ok_or(InvalidNotifyUrl::Value("@HEADER"))?;
            let added = headers.try_insert(name, value);
            added.map_err(|_| url.malformed())?;
        } else if let Some(name) = key.strip_prefix('$') {
            fields.insert(name.to_owned(), value.into());
        } else if let Some(name) = unescaped.filter(|name| GENERIC_PARAMETERS.contains(name)) {
            query.push((name.to_owned(), value));
        } else if fixed_scheme.is_none() && GENERIC_PARAMETERS.contains(&key.as_str()) {
            settings.push((key, value));
        } else {
            query.push((key, value));
        }
    }
    let setting = |name: &str, default: &str| {
        let found = settings.iter().find(|(key, _)| key == name);
        found.map_or_else(|| default.to_owned(), |(_, value)| value.clone())
    };

    let is_http = parse_flag("disabletls", &setting("disabletls", "no"))?;
    let scheme = fixed_scheme.unwrap_or(if is_http { "http" } else { "https" });
    let mut address = url.with_scheme(scheme)?;
    if !query.is_empty() {
        address.query_pairs_mut().extend_pairs(query);
    }

    let content_type = secret_header(&setting("contenttype", "application/json"))
        .ok_or(InvalidNotifyUrl::Value("contenttype"))?;
    for name in [ACCEPT, CONTENT_TYPE] {
        let entry = headers.try_entry(name).map_err(|_| url.malformed())?;
        let added = entry.or_try_insert(content_type.clone());
        added.map_err(|_| url.malformed())?;
    }

    let (payload, template_scope) = match setting("template", "").to_ascii_lowercase().as_str() {
        "" => (Payload::Text, TemplateScope::BodyIfObject),
        "json" => {
            let name = setting("messagekey", "message");
            (Payload::Field { name, fields }, TemplateScope::Text)
        }
        _ => return Err(InvalidNotifyUrl::Template),
    };
    let method = setting("method", "POST").to_ascii_uppercase();
    let method = method.parse::<Method>();
    Ok(vec![Recipient {
        method: method.map_err(|_| InvalidNotifyUrl::Value("method"))?,
        headers,
        template_scope,
        ..Recipient::new(address, payload)
    }])
}

fn ntfy(url: &ServiceUrl) -> Result<Vec<Recipient>> {
    const HEADERS: [(&str, &[&str]); 10] = [
        ("actions", &["actions"]),
        ("attach", &["attach"]),
        ("click", &["click"]),
        ("delay", &["delay", "at", "in"]),
        ("email", &["email"]),
        ("filename", &["filename"]),
        ("priority", &["priority"]),
        ("tags", &["tags"]),
        ("title", &["title"]),
        ("x-icon", &["icon"]),
    ];

    if url.path().is_empty() {
        return Err(url.malformed());
    }
    let mut address = match url.parameter(&["scheme"]).as_deref() {
        None | Some("https") => url.with_scheme("https")?,
        Some("http") => url.with_scheme("http")?,
        Some(_) => return Err(InvalidNotifyUrl::Value("scheme")),
    };
    if address.password().is_none() {
        address.set_username("").map_err(|()| url.malformed())?;
    }

    let mut headers = HeaderMap::new();
    for (header, names) in HEADERS {
        if let Some(value) = url.parameter(names) {
            let value = secret_header(&value).ok_or(InvalidNotifyUrl::Value(header))?;
            headers.insert(header, value);
        }
    }
    for name in ["cache", "firebase"] {
        if !url.flag(name, true)? {
            headers.insert(name, HeaderValue::from_static("no"));
        }
    }
    Ok(vec![Recipient {
        headers,
        ..Recipient::new(address, Payload::Text)
    }])
}

/// Sends the message as the text, whereas shoutrrr sends each line as an attachment with a color.
fn slack(url: &ServiceUrl) -> Result<Vec<Recipient>> {
    let (token, bot) = match (&url.path()[..], url.password()) {
        ([b, c], _) => (format!("{}-{b}-{c}", url.host()), url.user()),
        ([], Some(rest)) => (format!("{}-{rest}", url.user()), String::new()),
        ([], None) => (url.user(), String::new()),
        _ => return Err(url.malformed()),
    };

    let icon = url.parameter(&["icon", "icon_emoji", "icon_url"]);
    let is_link = icon.as_ref().is_some_and(|icon| icon.contains("://"));
    let icon_field = if is_link { "icon_url" } else { "icon_emoji" };
    let mut fields = present(json!({
        icon_field: icon,
        "thread_ts": url.parameter(&["thread_ts"]),
        "username": url.parameter(&["botname", "username"]).unwrap_or(bot),
    }));

    let mut recipient = if token.starts_with("xox") {
        fields.insert("channel".to_owned(), url.host().into());
        let address = url.parse("https://slack.com/api/chat.postMessage")?;
        let mut recipient = Recipient::new(address, text_field(fields));
        let bearer = secret_header(&format!("Bearer {token}")).ok_or_else(|| url.malformed())?;
        recipient.headers.insert(AUTHORIZATION, bearer);
        recipient
    } else {
        let token = token.strip_prefix("hook-").unwrap_or(&token);
        let parts: Vec<_> = token.split(['-', ',', '/']).collect();
        let [a, b, c] = parts[..] else {
            return Err(url.malformed());
        };
        let address = url.parse(&format!("https://hooks.slack.com/services/{a}/{b}/{c}"))?;
        Recipient::new(address, text_field(fields))
    };
    recipient.title = url.parameter(&["title"]);
    Ok(vec![recipient])
}

/// Sends plain text whatever `parsemode` is, because Telegram refuses a message with unbalanced markup,
/// such as the underscore in `x86_64`.
fn telegram(url: &ServiceUrl) -> Result<Vec<Recipient>> {
    let chats = url.parameter(&["chats", "channels"]);
    let (Ok(bot), Some(token), Some(chats)) = (url.user().parse::<u64>(), url.password(), chats)
    else {
        return Err(url.malformed());
    };
    let address = format!("https://api.telegram.org/bot{bot}:{token}/sendMessage");
    let address = url.parse(&address)?;
    let (has_sound, has_preview) = (url.flag("notification", true)?, url.flag("preview", true)?);

    let mut recipients = Vec::new();
    for chat in chats.split(',').map(str::trim) {
        let (chat, thread) = match chat.split_once(':') {
            Some((chat, thread)) => (chat, Some(thread.parse::<u64>())),
            None => (chat, None),
        };
        let (false, Ok(thread)) = (chat.is_empty(), thread.transpose()) else {
            return Err(InvalidNotifyUrl::Value("chats"));
        };
        let fields = present(json!({
            "chat_id": chat,
            "disable_notification": !has_sound,
            "disable_web_page_preview": !has_preview,
            "message_thread_id": thread,
        }));
        recipients.push(Recipient {
            title: url.parameter(&["title"]),
            ..Recipient::new(address.clone(), text_field(fields))
        });
    }
    Ok(recipients)
}

fn text_field(fields: Map<String, Value>) -> Payload {
    let name = "text".to_owned();
    Payload::Field { name, fields }
}

/// Returns the fields of a JSON object that are neither null nor empty.
fn present(object: Value) -> Map<String, Value> {
    let Value::Object(mut fields) = object else {
        return Map::new();
    };
    fields.retain(|_, value| !value.is_null() && *value != "");
    fields
}

/// Parses the name of a header, which can also be in camel case, such as `contentType`.
fn header_name(name: &str) -> Option<HeaderName> {
    let mut words = String::new();
    for letter in name.chars() {
        let follows_word = words.ends_with(|last: char| last.is_ascii_lowercase());
        if follows_word && letter.is_ascii_uppercase() && !name.contains('-') {
            words.push('-');
        }
        words.push(letter);
    }
    words.parse().ok()
}

/// Returns a header value that is marked as sensitive, so that logs omit the value. Like
/// shoutrrr, sends text outside ASCII as UTF-8.
fn secret_header(value: &str) -> Option<HeaderValue> {
    let mut value = HeaderValue::from_bytes(value.as_bytes()).ok()?;
    value.set_sensitive(true);
    Some(value)
}
