package tollkeeper;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.security.GeneralSecurityException;
import java.util.Objects;
import java.util.function.Consumer;
import java.util.function.Supplier;
import javax.net.ssl.SSLContext;

/**
 * The token and the TLS context. Their files are read again for each new connection, so that they
 * can be rotated without a restart. Thread-safe, and never used on the I/O thread.
 */
final class Credentials {
  /** The values for one connection. The token may be empty, and the context may be null. */
  record Snapshot(String token, SSLContext tls) {}

  final boolean usesTls;

  private final Path tokenFile;
  private final Path certificateDirectory;
  private final Supplier<SSLContext> contexts;
  private String token;
  private SSLContext tls;
  private PemFiles loaded;

  /** Reads the files, and throws if one is unusable. All arguments but the token may be null. */
  Credentials(
      String token, Path tokenFile, Supplier<SSLContext> contexts, Path certificateDirectory) {
    this.token = token;
    this.tokenFile = tokenFile;
    this.contexts = contexts;
    this.certificateDirectory = certificateDirectory;
    usesTls = contexts != null || certificateDirectory != null;
    reload(
        problem -> {
          throw new IllegalArgumentException(problem);
        });
  }

  static boolean isValidToken(String token) {
    return !token.isEmpty() && token.getBytes(UTF_8).length <= Protocol.TOKEN_BYTES_MAX;
  }

  /** Reads the files again. For a file that is unusable, the last valid value stays in use. */
  synchronized Snapshot reload(Consumer<String> onProblem) {
    if (contexts != null) {
      try {
        tls = Objects.requireNonNull(contexts.get(), "the supplier returned null");
      } catch (RuntimeException e) {
        onProblem.accept("cannot get the SSL context: " + e);
      }
    }
    if (certificateDirectory != null) {
      try {
        PemFiles files = PemFiles.read(certificateDirectory);
        if (!files.equals(loaded)) {
          tls = files.toContext();
          loaded = files;
        }
      } catch (IOException | GeneralSecurityException | IllegalArgumentException e) {
        onProblem.accept("cannot use the certificates in " + certificateDirectory + ": " + e);
      }
    }
    if (tokenFile != null) {
      try {
        String text = Files.readString(tokenFile).replaceFirst("^\\x{FEFF}", "").strip();
        if (!isValidToken(text)) {
          throw new IOException("a token must have 1 to " + Protocol.TOKEN_BYTES_MAX + " bytes");
        }
        token = text;
      } catch (IOException e) {
        onProblem.accept("cannot use the token in " + tokenFile + ": " + e);
      }
    }
    return new Snapshot(token, tls);
  }
}
