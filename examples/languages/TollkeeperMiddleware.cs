using System.Net.Sockets;
using System.Security.Cryptography.X509Certificates;
using System.Text.Json;
using System.Text.Json.Nodes;

sealed class TollkeeperMiddleware(RequestDelegate next, IConfiguration config, ILogger<TollkeeperMiddleware> log)
{
    const int MaxCheckBytes = 16 * 1024;
    readonly HttpClient client = CreateClient(config);
    readonly bool failOpen = config["TOLLKEEPER_FAIL"] switch
    {
        "open" => true,
        "closed" => false,
        _ => throw new InvalidOperationException("TOLLKEEPER_FAIL must be open or closed"),
    };

    public async Task InvokeAsync(HttpContext context)
    {
        var decision = await CheckAsync(context.Request, new()
        {
            ["api_key"] = context.Request.Headers["X-Api-Key"],
            ["ip"] = context.Connection.RemoteIpAddress?.ToString(),
        });
        foreach (var (name, value) in decision["headers"]?.AsObject() ?? [])
            context.Response.Headers[name] = (string?)value;
        if ((string?)decision["decision"] == "allow")
        {
            await Task.Delay((int?)decision["delay_ms"] ?? 0, context.RequestAborted);
            await next(context);
            return;
        }
        context.Response.StatusCode = (int)decision["status"]!;
        context.Response.ContentType = (string?)decision["content_type"];
        await context.Response.WriteAsync((string?)decision["body"] ?? "");
    }

    async Task<JsonNode> CheckAsync(HttpRequest request, Dictionary<string, string?> attributes)
    {
        // ASP.NET Core has decoded the path, so encode each segment again.
        var segments = (request.Path.Value ?? "").Split('/');
        var path = "/" + string.Join('/', segments.Skip(1).Select(Uri.EscapeDataString));
        var check = JsonSerializer.Serialize(
            new { api = config["TOLLKEEPER_API"], method = request.Method, path, attributes, can_wait = true });
        if (check.Length > MaxCheckBytes || segments.Any(segment => segment is "." or "..")) return Deny(400);
        try
        {
            using var response = await client.PostAsync("/v1/check", new StringContent(check, null, "application/json"));
            var status = (int)response.StatusCode;
            if (status is >= 502 and <= 504) return Unavailable($"status {status}");
            var reply = JsonNode.Parse(await response.Content.ReadAsStringAsync())!;
            if (reply["error"] is { } error) log.LogWarning("tollkeeper: {Error}", error.ToJsonString());
            if (reply["permit"] is not null || response.Headers.Contains("X-Toll-Report"))
                log.LogWarning("tollkeeper: permits and reports are not supported");
            return status == 200 ? reply : Deny((string?)reply["error"]?["code"] == "BAD_ATTRIBUTE" ? 400 : 500);
        }
        // Any other exception, such as a certificate error, becomes a 500.
        catch (Exception error) when (error.InnerException is SocketException or IOException or TimeoutException)
        {
            return Unavailable($"{error.Message} {error.InnerException.Message}");
        }
    }

    JsonObject Unavailable(string reason)
    {
        log.LogWarning("tollkeeper: failing {Mode}: {Reason}", failOpen ? "open" : "closed", reason);
        return failOpen ? new() { ["decision"] = "allow" } : Deny(503);
    }

    static JsonObject Deny(int status) => new() { ["decision"] = "deny", ["status"] = status };

    static HttpClient CreateClient(IConfiguration config)
    {
        var address = new Uri($"https://{config["TOLLKEEPER_ADDRESS"]}");
        if (address.AbsolutePath != "/") throw new InvalidOperationException("TOLLKEEPER_ADDRESS must be HOST:PORT");
        var trust = new X509ChainPolicy
        {
            TrustMode = X509ChainTrustMode.CustomRootTrust,
            RevocationMode = X509RevocationMode.NoCheck, // The private CA has no revocation list.
        };
        trust.CustomTrustStore.ImportFromPemFile(config["TOLLKEEPER_CA_FILE"]!);
        var timeout = TimeSpan.FromSeconds(2);
        var handler = new SocketsHttpHandler { UseProxy = false, ConnectTimeout = timeout };
        handler.SslOptions.CertificateChainPolicy = trust;
        return new HttpClient(handler)
        {
            BaseAddress = address,
            DefaultRequestHeaders = { Authorization = new("Bearer", config["TOLLKEEPER_TOKEN"]?.Trim()) },
            Timeout = timeout,
        };
    }
}
