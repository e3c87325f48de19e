// Calls Tollkeeper over HTTP before nginx forwards a request. nginx.conf lists the nodes.

// From `tollkeeper principal add`, if the server requires a token.
const TOKEN = '';

// Whether to allow requests when Tollkeeper is unreachable. Keep this consistent with
// `when_unavailable` in your policy.
const FAIL_OPEN = true;

// The maximum attempts for a call that gets no response: one per node.
const TRIES_MAX = 3;

// The maximum attempts to find a ready node. Concurrent requests also advance the round robin, so
// three attempts may not reach all nodes.
const READY_TRIES_MAX = 6;

// Errors that a client can cause with a malformed request. These never fail open.
const CLIENT_ERRORS = [400, 413, 414, 431];

/**
 * JSON must be UTF-8, and a path need not be. Escaped, it is the same path.
 * @param {Buffer} target
 * @returns {string}
 */
function escaped(target) {
    const text = (byte) => (byte < 128 ? String.fromCharCode(byte) : '%' + byte.toString(16));
    return Array.prototype.map.call(target, text).join('');
}

/**
 * Sends the request to /v1/check or /v1/report. All attempts share an idempotency key.
 * @param {NginxHTTPRequest} r
 * @param {'check' | 'report'} route
 * @param {string} [status]
 * @returns {Promise<NginxHTTPRequest>}
 */
async function send(r, route, status) {
    const attributes = { request_id: r.variables.request_id, ip: r.remoteAddress, status: status };
    // Your authentication must identify the client. Here it sets a header.
    if (r.variables.http_x_team) {
        // Bytes that are not UTF-8 become U+FFFD.
        attributes.team = r.rawVariables.http_x_team.toString();
    }
    // For policies that derive attributes from these values. Remove any such attribute above.
    attributes['@host'] = r.variables.host;
    ['cookie', 'authorization'].forEach((name) => {
        const value = r.rawVariables['http_' + name];
        attributes['@' + name] = value && value.toString();
    });
    r.variables.toll_authorization = TOKEN && 'Bearer ' + TOKEN;
    const path = escaped(r.rawVariables.request_uri);
    const request = { api: 'media', method: r.method, path: path, attributes: attributes };
    // nginx generates this id. Never read it from a header, or a client could reuse it and be charged once.
    request.request_id = route + '-' + r.variables.request_id;
    const body = JSON.stringify(request);

    let reply = await ask(r, route, body);
    for (let tries = 1; tries < TRIES_MAX && reply.status >= 500; tries++) {
        reply = await ask(r, route, body);
    }
    return reply;
}

/**
 * Calls a ready node, or any node if none is ready.
 * @param {NginxHTTPRequest} r
 * @param {'check' | 'report'} route
 * @param {string} body
 * @returns {Promise<NginxHTTPRequest>}
 */
async function ask(r, route, body) {
    const post = (args) => r.subrequest('/toll/' + route, { method: 'POST', args: args, body: body });
    for (let tries = 0; tries < READY_TRIES_MAX; tries++) {
        const reply = await post('if_ready');
        // With 503, the node has no decision. A denial comes with 200.
        if (reply.status !== 503) {
            return reply;
        }
    }
    return await post('');
}

/** @type {(r: NginxHTTPRequest) => Promise<object>} */
async function decide(r) {
    const reply = await send(r, 'check');
    if (reply.status === 200) {
        r.variables.toll_report = reply.headersOut['X-Toll-Report'] || '';
        return JSON.parse(reply.responseText);
    }
    r.error('tollkeeper: ' + reply.status + ' ' + reply.responseText.split('\n')[0]);
    if (CLIENT_ERRORS.includes(reply.status)) {
        return { decision: 'deny', status: 400, headers: {} };
    }
    return { decision: FAIL_OPEN ? 'allow' : 'deny', status: 503, headers: {} };
}

async function check(r) {
    const answer = await decide(r);
    if (answer.error) {
        r.error('tollkeeper: ' + answer.error.code + ': ' + answer.error.message);
    }
    if (answer.decision === 'allow') {
        r.variables.toll_limit = answer.headers['X-RateLimit-Limit'] || '';
        r.variables.toll_remaining = answer.headers['X-RateLimit-Remaining'] || '';
        r.variables.toll_reset = answer.headers['X-RateLimit-Reset'] || '';
        r.variables.toll_permit = answer.permit || '';
        r.internalRedirect('@upstream');
        return;
    }
    for (const name in answer.headers) {
        r.headersOut[name] = answer.headers[name];
    }
    if (answer.content_type) {
        r.headersOut['Content-Type'] = answer.content_type;
    }
    r.return(answer.status, answer.body || '');
}

// Some policies count response statuses, such as failed logins, and some issue permits.
// The client has already received its response.
/** @type {(r: NginxHTTPRequest) => Promise<void>} */
async function report(r) {
    const status = Number(r.variables.status);
    if (r.variables.toll_report) {
        const reply = await send(r, 'report', String(status));
        if (reply.status !== 200) {
            r.error('tollkeeper: no report: ' + reply.status + ' ' + reply.responseText);
        }
    }
    for (let tries = 0; r.variables.toll_permit && tries < TRIES_MAX; tries++) {
        const body = JSON.stringify({ permit: r.variables.toll_permit });
        const reply = await r.subrequest('/toll/release', { method: 'POST', body: body });
        if (reply.status === 200) {
            break;
        }
        r.error('tollkeeper: no release: ' + reply.status + ' ' + reply.responseText);
    }
    // The access log shows this status. The text is not sent, but without one an error's status would
    // close the connection.
    r.return(status, '-');
}

export default { check, report };
