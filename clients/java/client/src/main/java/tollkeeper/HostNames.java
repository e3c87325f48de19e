package tollkeeper;

import java.security.cert.CertificateParsingException;
import java.security.cert.X509Certificate;
import java.util.Collection;
import java.util.List;
import java.util.Locale;
import javax.net.ssl.SSLPeerUnverifiedException;
import javax.net.ssl.SSLSession;

/**
 * The verification of host names with an underscore, such as those of Docker Compose services. The
 * JDK rejects such a name even if the certificate has it.
 */
final class HostNames {
  /** The type of a subject alternative name that is a DNS name (RFC 5280). */
  private static final Integer DNS_NAME = 2;

  private HostNames() {}

  static boolean isVerifiedByJdk(String host) {
    return !host.contains("_");
  }

  /** Throws unless the certificate of a completed handshake has the host's name. */
  static void verify(String host, SSLSession session) throws SSLPeerUnverifiedException {
    Collection<List<?>> names;
    try {
      names = ((X509Certificate) session.getPeerCertificates()[0]).getSubjectAlternativeNames();
    } catch (CertificateParsingException e) {
      throw new SSLPeerUnverifiedException("cannot read the names in the certificate: " + e);
    }
    if (names == null
        || names.stream()
            .filter(name -> DNS_NAME.equals(name.get(0)))
            .noneMatch(name -> matches(host, (String) name.get(1)))) {
      throw new SSLPeerUnverifiedException("the certificate does not have the name " + host);
    }
  }

  /** Compares the names. A wildcard stands for exactly the first label (RFC 9525). */
  static boolean matches(String host, String certified) {
    String name = host.toLowerCase(Locale.ROOT).replaceFirst("\\.$", "");
    String pattern = certified.toLowerCase(Locale.ROOT);
    int dot = name.indexOf('.');
    return pattern.equals(name) || (dot > 0 && pattern.equals("*" + name.substring(dot)));
  }
}
