<?php

const TOLLKEEPER_MAX_CHECK_BYTES = 16 * 1024;
const TOLLKEEPER_AMBIGUOUS_PATH = '~\A(?!/)|\A//|/(\.|%2e){1,2}(/|\z)|[;#?\\\\]|%2f|%5c~i';

/** Returns the decision for a request. $path is still percent-encoded, and has no query string. */
function tollkeeper_check(string $method, string $path, array $attributes): array
{
    $setting = fn (string $name): string => trim(getenv($name) ?: throw new RuntimeException("$name is not set"));
    $deny = fn (int $status): array => ['decision' => 'deny', 'status' => $status];
    $whenUnavailable = match ($mode = $setting('TOLLKEEPER_FAIL')) {
        'open' => ['decision' => 'allow'],
        'closed' => $deny(503),
        default => throw new RuntimeException('TOLLKEEPER_FAIL must be open or closed'),
    };
    if (str_contains($address = $setting('TOLLKEEPER_ADDRESS'), '/')) {
        throw new RuntimeException('TOLLKEEPER_ADDRESS must be HOST:PORT');
    }
    $api = $setting('TOLLKEEPER_API');
    $token = $setting('TOLLKEEPER_TOKEN');
    $check = json_encode(compact('api', 'method', 'path', 'attributes') + ['can_wait' => true], JSON_FORCE_OBJECT);
    if (!$check || strlen($check) > TOLLKEEPER_MAX_CHECK_BYTES || preg_match(TOLLKEEPER_AMBIGUOUS_PATH, $path) !== 0) {
        return $deny(400);
    }

    $curl = curl_init("https://$address/v1/check");
    curl_setopt_array($curl, [
        CURLOPT_POSTFIELDS => $check,
        CURLOPT_HTTPHEADER => ['Content-Type: application/json', "Authorization: Bearer $token"],
        CURLOPT_HTTP_VERSION => CURL_HTTP_VERSION_1_1,
        CURLOPT_CAINFO => $setting('TOLLKEEPER_CA_FILE'),
        CURLOPT_CAPATH => dirname($setting('TOLLKEEPER_CA_FILE')), // Replaces the system's CA directory.
        CURLOPT_PROXY => '',
        CURLOPT_TIMEOUT => 2,
        CURLOPT_HEADER => true,
        CURLOPT_RETURNTRANSFER => true,
    ]);
    $response = curl_exec($curl);
    $status = curl_getinfo($curl, CURLINFO_RESPONSE_CODE);
    $reason = curl_error($curl) ?: "status $status";
    $isOutage = match (curl_errno($curl)) {
        CURLE_OK => $status >= 502 && $status <= 504,
        CURLE_COULDNT_RESOLVE_HOST, CURLE_COULDNT_CONNECT, CURLE_OPERATION_TIMEDOUT,
        CURLE_SEND_ERROR, CURLE_RECV_ERROR, CURLE_GOT_NOTHING, CURLE_PARTIAL_FILE => true,
        CURLE_SSL_CONNECT_ERROR => preg_match('/reset by peer|unexpected eof|SYSCALL/', $reason) === 1,
        default => false,
    };
    if ($isOutage) {
        error_log("tollkeeper: failing $mode: $reason");
        return $whenUnavailable;
    }

    $headerBytes = curl_getinfo($curl, CURLINFO_HEADER_SIZE);
    $reply = json_decode(substr($response, $headerBytes), true);
    if (!isset($reply['decision']) || isset($reply['error'])) {
        error_log('tollkeeper: ' . json_encode($reply['error'] ?? $reason));
    }
    if (isset($reply['permit']) || stristr(substr($response, 0, $headerBytes), 'X-Toll-Report:')) {
        error_log('tollkeeper: permits and reports are not supported');
    }
    if ($status !== 200 || !isset($reply['decision'])) {
        return $deny(($reply['error']['code'] ?? '') === 'BAD_ATTRIBUTE' ? 400 : 500);
    }
    usleep(($reply['delay_ms'] ?? 0) * 1000);
    return $reply;
}
