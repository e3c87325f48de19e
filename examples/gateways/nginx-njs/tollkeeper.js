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

// Errors that waiting cannot fix: a wrong token, a missing permission or an unknown API.
const SETUP_ERRORS = ['UNAUTHENTICATED', 'FORBIDDEN', 'UNKNOWN_API'];

const GRPC_CONTENT_TYPE = /^application\/grpc([+;]|$)/;

// The HTTP status of each gRPC status code, as `google.rpc.Code` defines it.
const HTTP_STATUSES = [200, 499, 500, 400, 504, 404, 409, 403, 429, 400, 409, 400, 501, 500, 503, 500, 401];

// The gRPC status for the HTTP status of a denial. All other denials are RESOURCE_EXHAUSTED.
const GRPC_DENIALS = { 400: ['3', 'invalid request'], 401: ['16', 'unauthenticated'], 403: ['7', 'permission denied'] };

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
 * The request line keeps the client's method, which an error page changes to GET.
 * @param {NginxHTTPRequest} r
 * @returns {string}
 */
function clientMethod(r) {
    return r.variables.request.split(' ')[0];
}

/**
 * The content type is not enough: a cache or an `auth_request` would take the 200 of a gRPC denial for success.
 * @param {NginxHTTPRequest} r
 * @returns {boolean}
 */
function isGrpcCall(r) {
    const isHttp2OrLater = /^HTTP\/[23]/.test(r.variables.server_protocol || '');
    return clientMethod(r) === 'POST' && isHttp2OrLater && GRPC_CONTENT_TYPE.test(r.variables.content_type || '');
}

/**
 * Sends the request to /v1/check or /v1/report. All attempts share an idempotency key.
 * @param {NginxHTTPRequest} r
 * @param {'check' | 'report'} route
 * @param {string} [status]
 * @param {string} [permit] is released together with a report
 * @returns {Promise<NginxHTTPRequest>}
 */
async function send(r, route, status, permit) {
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
    const request = { api: 'media', method: clientMethod(r), path: path, attributes: attributes };
    // nginx generates this id. Never read it from a header, or a client could reuse it and be charged once.
    request.request_id = route + '-' + r.variables.request_id;
    const body = JSON.stringify(request);
    const query = permit ? 'permit=' + permit : '';

    let reply = await ask(r, route, query, body);
    for (let tries = 1; tries < TRIES_MAX && reply.status >= 500; tries++) {
        reply = await ask(r, route, query, body);
    }
    return reply;
}

/**
 * Calls a ready node, or any node if none is ready.
 * @param {NginxHTTPRequest} r
 * @param {'check' | 'report'} route
 * @param {string} query
 * @param {string} body
 * @returns {Promise<NginxHTTPRequest>}
 */
async function ask(r, route, query, body) {
    const post = (args) => r.subrequest('/toll/' + route, { method: 'POST', args: args, body: body });
    for (let tries = 0; tries < READY_TRIES_MAX; tries++) {
        const reply = await post('if_ready&' + query);
        // With 503, the node has no decision. A denial comes with 200.
        if (reply.status !== 503) {
            return reply;
        }
    }
    return await post(query);
}

/** @type {(r: NginxHTTPRequest) => Promise<object>} */
async function decide(r) {
    const reply = await send(r, 'check');
    if (reply.status === 200) {
        r.variables.toll_report = reply.headersOut['X-Toll-Report'] || '';
        return JSON.parse(reply.responseText);
    }
    r.error('tollkeeper: ' + reply.status + ' ' + reply.responseText.split('\n')[0]);
    if (SETUP_ERRORS.some((code) => reply.responseText.includes('"code":"' + code + '"'))) {
        return { decision: 'deny', status: 500, headers: {}, grpc: ['13', 'internal error'] };
    }
    if (CLIENT_ERRORS.includes(reply.status)) {
        return { decision: 'deny', status: 400, headers: {} };
    }
    return { decision: FAIL_OPEN ? 'allow' : 'deny', status: 503, headers: {} };
}

/** @type {(r: NginxHTTPRequest) => Promise<void>} */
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
        r.variables.toll_allowed = 'yes';
        r.internalRedirect(r.variables.toll_app);
        return;
    }
    deny(r, answer);
}

/**
 * @param {NginxHTTPRequest} r
 * @param {object} answer
 */
function deny(r, answer) {
    for (const name in answer.headers) {
        r.headersOut[name] = answer.headers[name];
    }
    r.status = answer.status;
    if (isGrpcCall(r)) {
        // gRPC clients treat an HTTP 429 as UNAVAILABLE.
        const grpc = answer.grpc || GRPC_DENIALS[answer.status] || ['8', 'rate limit exceeded'];
        r.status = 200;
        r.headersOut['Content-Type'] = 'application/grpc';
        r.headersOut['grpc-status'] = grpc[0];
        r.headersOut['grpc-message'] = grpc[1];
    } else if (answer.body) {
        r.headersOut['Content-Type'] = answer.content_type;
        r.return(answer.status, answer.body);
        return;
    }
    // Without a body, `r.return` would go to the server's error pages, and so to another check.
    r.headersOut['Content-Length'] = '0';
    r.sendHeader();
    r.finish();
}

/**
 * Returns the status to report, given the status that the client received.
 * @param {NginxHTTPRequest} r
 * @param {number} status
 * @returns {number}
 */
function reportedStatus(r, status) {
    if (r.variables.toll_redirect_status) {
        return Number(r.variables.toll_redirect_status);
    }
    // An error page must not hide an upstream server's 4xx, such as a failed login. nginx puts a comma after an
    // attempt that it retried, and a colon before an internal redirect. A 404 commonly selects a fallback, whose
    // status counts.
    const clientError = /(?!404)(4\d\d)( :|$)/.exec(r.variables.upstream_status || '');
    if (clientError) {
        return Number(clientError[1]);
    }
    // A gRPC response has HTTP status 200 even if the call failed.
    const code = r.variables.upstream_trailer_grpc_status || r.variables.upstream_http_grpc_status;
    if (status !== 200) {
        return status;
    }
    if (code) {
        return HTTP_STATUSES[Number(code)] || 500;
    }
    // A gRPC response that ends without a status counts as cancelled.
    return GRPC_CONTENT_TYPE.test(r.variables.upstream_http_content_type || '') ? 499 : status;
}

/**
 * Reports the status and releases the permit, if the policy needs either. Further calls do nothing.
 * @param {NginxHTTPRequest} r
 * @param {number} status
 * @returns {Promise<void>}
 */
async function finish(r, status) {
    const needsReport = r.variables.toll_report;
    const permit = r.variables.toll_permit;
    r.variables.toll_report = '';
    r.variables.toll_permit = '';
    if (needsReport) {
        // If the client has disconnected, nginx ends the request after one call. So the report releases the permit.
        const reply = await send(r, 'report', String(reportedStatus(r, status)), permit);
        if (reply.status === 200) {
            return;
        }
        r.error('tollkeeper: no report: ' + reply.status + ' ' + reply.responseText);
    }
    // A release is idempotent, so this one can also cover a failed report.
    for (let tries = 0; permit && tries < TRIES_MAX; tries++) {
        const body = JSON.stringify({ permit: permit });
        const reply = await r.subrequest('/toll/release', { method: 'POST', body: body });
        if (reply.status === 200) {
            break;
        }
        r.error('tollkeeper: no release: ' + reply.status + ' ' + reply.responseText);
    }
}

// Runs after the client has received its response.
/** @type {(r: NginxHTTPRequest) => Promise<void>} */
async function report(r) {
    // nginx has the status 009 if the client disconnected before there was a response.
    const status = r.variables.status === '009' ? 499 : Number(r.variables.status);
    await finish(r, status);
    // The access log shows this status. The text is not sent, but without one an error's status would
    // close the connection.
    r.return(status, '-');
}

// Runs if the upstream server has failed, and then shows the server's error page.
/** @type {(r: NginxHTTPRequest) => Promise<void>} */
async function reportFailure(r) {
    const status = Number(r.variables.status);
    await finish(r, status);
    r.return(status);
}

export default { check, report, reportFailure };
